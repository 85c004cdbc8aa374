nodes:
- {id: pi1, address: 10.0.0.1}
- {id: pi2, address: 10.0.0.2}
- {id: pi3, address: 10.0.0.3}
interface: eth0
systemdUnit: my service
vip:
- {address: 10.0.0.10, systemdUnit: nginx}
- {address: 10.0.0.11, systemdUnit: nginx.service}
- {address: 10.0.0.12, systemdUnit: db, healthCheck: {unit: db.service}}
- {address: 10.0.0.13, systemdUnit: router, group: both}
- {address: 10.0.0.14, systemdUnit: router, group: both}
