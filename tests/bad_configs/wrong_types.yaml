vip: 192.168.0.100
interface: eth0
localPeer: {id: a, address: 192.168.0.1, port: 10000}
remotePeers:
  - {id: b, address: 192.168.0.2, port: 10000}
  - {id: c, address: 192.168.0.3, port: 10000}
gratuitousARP: maybe
singleNode: [false]
startAsLeader: 1
addPeersAsBackends: {}
stateDir: [a]
loadBalancers: none
lease: [2s]
