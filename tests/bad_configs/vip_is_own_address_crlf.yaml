vip: 192.168.0.1
interface: eth0
localPeer:
  id: a
  address: 192.168.0.1
  port: 10000
nodes: [a]
