nodes: [a:192.168.0.1, b:192.168.0.2:0, c:192.168.0.3:x]
vip: 192.168.0.100
loadBalancers:
- {listen: 0, backends: web}
- {listen: vips:80, backends: web}
- {listen: 192.168.0.100, backends: web}
- {listen: 53/sctp, backends: web}
- {listen: 10000, backends: web}
- {listen: 192.168.0.101:80, backends: web:http}
