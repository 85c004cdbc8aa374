vip: 192.168.0.100
interface: eth0
nodes:
  - {id: a, address: 192.168.0.1, port: 10000}
