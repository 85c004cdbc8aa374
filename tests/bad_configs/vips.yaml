vip:
- 0.0.0.0
- 10.0.0.0/24
- 127.0.0.1
- 192.168.1
- 224.0.0.18
- 255.255.255.255
- ::ffff:10.0.0.1
- fe80::1
- myvip.lan
- ""
interface: eth0
nodes:
  - {id: a, address: 192.168.0.1}
  - {id: b, address: 192.168.0.2}
  - {id: c, address: 192.168.0.3}
