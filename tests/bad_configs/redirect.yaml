nodes:
- {id: a, address: 192.168.0.1}
- {id: b, address: 192.168.0.2}
- {id: c, address: 192.168.0.3}
interface: eth0
redirect: true
vip:
- {address: 192.168.0.100, redirect: [53/udp, all, 47/gre, 0, 65536, 5000-5010]}
- {address: 192.168.0.101, redirect: [8080/udp, 8080]}
- {address: 192.168.0.102, redirect: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17]}
- {address: 192.168.0.103, redirect: 8080}
loadBalancers:
- {listen: 192.168.0.101:8080, backends: [192.168.0.7]}
