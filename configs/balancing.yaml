# A balancer with health checks and a backup server, and one for DNS. This is for a single node, so
# that you can try it; in a cluster, use `peers` instead of `singleNode`.
# docs/configuration.md explains all keys.
singleNode: true
vip: 192.168.0.100

loadBalancers:
  - name: web
    port: 80
    bindToVip: true
    balance: leastConnections
    healthCheck: {http: /healthz}
    # Sends the client's address to the servers. They must be configured to expect it.
    sendProxy: v2
    backends:
      - {address: 192.168.0.70, port: 8080}
      - {address: 192.168.0.71, port: 8080, weight: 2, maxConnections: 500}
      - {address: web.example, port: 8080}
      - {address: 192.168.0.72, port: 8080, backup: true}
  - name: dns
    type: udp
    port: 53
    bindToVip: true
    healthCheck: dns
    backends: [192.168.0.73, 192.168.0.74]
