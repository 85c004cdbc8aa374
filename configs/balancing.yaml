# A load balancer with health checks and a backup server, and one for DNS. This is for a single node, so
# that you can try it; in a cluster, list all its `nodes`.
# docs/configuration.md explains all keys.
nodes: [server1]
vip: 192.168.0.100

loadBalancers:
  - name: web
    listen: vip:80
    balance: leastConnections
    healthCheck: {http: /healthz}
    # Sends the client's address to the servers. They must be configured to expect it.
    sendProxy: v2
    backends:
      - 192.168.0.70:8080
      - {address: 192.168.0.71:8080, weight: 2, maxConnections: 500}
      - web.example:8080
      - {address: 192.168.0.72:8080, backup: true}
  - name: dns
    listen: vip:53/udp
    healthCheck: dns
    backends: [192.168.0.73, 192.168.0.74]
  # Clients ask again over TCP if an answer is large.
  - name: dns-tcp
    listen: vip:53
    healthCheck: dns
    backends: [192.168.0.73, 192.168.0.74]
