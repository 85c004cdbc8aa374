nodes:
- {id: pi1, address: 192.168.0.1}
- {id: pi2, address: 192.168.0.2}
- {id: nas, address: 192.168.0.3, witness: true}
interface: eth0
vip:
- {address: 192.168.0.100, group: router, prefer: pi1}
- {address: 192.0.2.100, group: router, prefer: pi2}
