localPeer: {id: a, address: 10.0.0.1}
remotePeers:
- {id: b, address: 10.0.0.2}
- {id: c, address: 10.0.0.3, port: 10000, witnes: true}
vip: 10.0.0.9
interface: eth0
witness: true
priority: 100
preempt: true
preemptDelay: 10s
prefer: [b, "c d", e]
