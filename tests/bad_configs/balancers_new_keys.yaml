vip: 192.168.0.100
interface: eth0
nodes: [a]
loadBalancers:
  - name: web
    listen: vip:80
    balance: round-robin
    healthCheck: {tcp: true, path: /healthz, timeout: 3s}
    sendProxy: v3
    idleTimeout: never
    backends:
      - {address: 192.168.0.300:80}
      - {address: web-.lan:80, weight: 300}
      - {address: 192.168.0.70:80, maxConnections: 0, backup: perhaps}
  - {name: db, listen: 81, healthCheck: https, sticky: true, backends: [{address: db.lan}]}
