vip: 192.168.0.100
interface: eth0
nodes:
  - {id: a, address: 192.168.0.1}
  - {id: b, address: 192.168.0.2}
  - {id: c, address: 192.168.0.3}
vip: 192.168.0.101
timing: lan
timing: fast
? [a, b]
: c
~: d
