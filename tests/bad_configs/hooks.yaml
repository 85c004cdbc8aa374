nodes:
- {id: pi1, address: 10.0.0.1}
- {id: pi2, address: 10.0.0.2}
- {id: pi3, address: 10.0.0.3}
interface: eth0
vip:
- {address: 10.0.0.10, hooks: /bin/true}
- {address: 10.0.0.11, hooks: {gained: {a: b}, timeout: 5m, begin: x}}
notify: https://hooks.example/T0
