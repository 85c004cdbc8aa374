vip: 192.168.0.100
interface: eth0
singleNode: true
loadBalancers:
  - name: web
    port: 80
    bindToVip: true
    balance: round-robin
    healthCheck: {tcp: true, path: /healthz, timeout: 3s}
    sendProxy: v3
    idleTimeout: never
    backends:
      - {address: 192.168.0.300, port: 80}
      - {address: web-.lan, port: 80, weight: 300}
      - {address: 192.168.0.70, port: 80, maxConnections: 0, backup: perhaps}
  - {name: db, port: 81, healthCheck: https, sticky: true, backends: [{address: db.lan}]}
