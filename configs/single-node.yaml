# A single node: it takes the address without asking other nodes.
singleNode: true
vip: 192.168.0.100
loadBalancers:
  - name: web
    port: 80
    bindToVip: true
    backends: [192.168.0.70:8080, 192.168.0.71:8080]
