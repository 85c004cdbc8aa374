vip: 10.0.0.9
election: lease
nodes:
- {id: a, address: 10.0.0.1}
- {id: b, address: 10.0.0.2}
- {id: c, address: 10.0.0.3}
