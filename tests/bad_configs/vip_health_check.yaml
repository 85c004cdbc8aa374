nodes:
- {id: pi1, address: 10.0.0.1}
- {id: pi2, address: 10.0.0.2}
- {id: pi3, address: 10.0.0.3}
interface: eth0
healthCheck: pihole
vip:
- {address: 10.0.0.10, healthCheck: {interval: 1s}}
- {address: 10.0.0.11, healthCheck: {dns: pi+hole, http: "localhost:81", tcp: 0}}
- {address: 10.0.0.12, healthCheck: {tcp: 80, text: ok}}
- {address: 10.0.0.14, healthCheck: {command: []}}
- {address: 10.0.0.13, healthCheck: {dns: a.lan, command: {a: b}, http: localhost}}
- {address: 10.0.0.15, healthCheck: tcp}
