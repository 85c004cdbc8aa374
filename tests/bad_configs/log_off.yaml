nodes: [pi1]
vip: 192.168.0.100
loadBalancers:
- listen: vip:80
  log: off
  backends: [192.168.0.70]
