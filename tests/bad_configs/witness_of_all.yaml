nodes:
- {id: a, address: 10.0.0.1, port: 10000, witness: true}
- {id: b, address: 10.0.0.2, port: 10000, witness: true}
- {id: c, address: 10.0.0.3, port: 10000, witness: true}
vip: 10.0.0.9
interface: eth0
