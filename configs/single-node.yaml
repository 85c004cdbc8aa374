# A single node: it takes the VIP without asking other nodes.
nodes: [server1]
vip: 192.168.0.100
loadBalancers:
  - name: web
    listen: vip:80
    backends: [192.168.0.70:8080, 192.168.0.71:8080]
