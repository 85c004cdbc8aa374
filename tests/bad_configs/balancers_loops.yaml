vip: 192.168.0.100
interface: eth0
nodes:
  - {id: a, address: 192.168.0.1}
  - {id: b, address: 192.168.0.2}
  - {id: c, address: 192.168.0.3}
loadBalancers:
  - listen: vip:80
    backends:
      - {address: 192.168.0.100:80}
      - {address: 192.168.0.1:80}
  - listen: 81
    backends:
      - {address: 192.168.0.2:81}
      - {address: 127.0.0.1}
      - {address: 192.168.0.70:81}
