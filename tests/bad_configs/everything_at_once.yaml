localPeer:
  id: server1
  address: node1.lan
  port: 0
  id: x
remotePeers:
- id: server1
  address: 192.168.0.1
  port: "10000"
  color: red
- id: b/b
  adress: 192.168.0.1
  port: 10000
vip: 192.168.0.1/42
gratuitousArp: maybe
interface: eth0:1
loadBalancers:
- type: http
  port: 80
- type: TCP
  port: 10000
  backends: 
- port: 80
  bindToVip: yes
  backends: [{address: http://foo, port: 3}, {address: 192.168.0.1}]
lease: 1ms
