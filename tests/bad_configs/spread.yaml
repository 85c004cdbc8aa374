nodes:
- {id: a, address: 192.168.0.1}
- {id: b, address: 192.168.0.2}
- {id: c, address: 192.168.0.3}
interface: eth0
vip:
- {address: 192.168.0.100, spread: [80, https, 53/dns, 0]}
- {address: 192.168.0.101, spread: 8080}
- {address: 192.168.0.102, spread: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17]}
loadBalancers:
- {listen: vip:8080, backends: [192.168.0.7]}
