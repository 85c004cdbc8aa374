vip: 192.168.0.100
interface: eth0
nodes:
  - {id: a, address: 192.168.0.1}
  - {id: b, address: 192.168.0.2}
  - {id: c, address: 192.168.0.3}
lease: 10ms
