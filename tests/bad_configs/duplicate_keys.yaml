vip: 192.168.0.100
interface: eth0
nodes:
  - {id: a, address: 192.168.0.1}
  - {id: b, address: 192.168.0.2}
  - {id: c, address: 192.168.0.3}
vip: 192.168.0.101
lease: 2s
lease: 1s
? [a, b]
: c
~: d
