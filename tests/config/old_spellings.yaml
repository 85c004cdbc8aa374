nodes:
- {id: a, address: 10.0.0.1, port: 10000}
- {id: b, address: 10.0.0.2, port: 10000}
vip: 10.0.0.9
loadBalancers:
- {port: 53, type: udp, bindToVip: true, backends: [10.0.0.7]}
