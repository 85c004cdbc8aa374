nodes: [a:10.0.0.1, b:10.0.0.2]
vip:
- {address: 10.0.0.8, group: web}
- {address: 10.0.0.9, group: Web}
