nodes:
- {id: pi1, address: 10.0.0.1}
- {id: pi2, address: 10.0.0.2}
- {id: pi3, address: 10.0.0.3}
interface: eth0
runs: my service
vip:
- {address: 10.0.0.10, runs: nginx}
- {address: 10.0.0.11, runs: nginx.service}
- {address: 10.0.0.12, runs: db, follow: {unit: db.service}}
- {address: 10.0.0.13, runs: router, group: both}
- {address: 10.0.0.14, runs: router, group: both}
