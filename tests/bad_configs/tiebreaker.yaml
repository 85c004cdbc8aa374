vip: 192.168.0.100
interface: eth0
tiebreaker: 192.168.0.2
nodes:
  - {id: a, address: 192.168.0.1}
  - {id: b, address: 192.168.0.2}
