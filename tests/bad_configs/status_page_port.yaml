nodes: [pi1:192.168.0.1, pi2:192.168.0.2, pi3:192.168.0.3]
interface: eth0
vip: 192.168.0.100
statusPage: 192.168.0.1:8080
loadBalancers:
- listen: vip:8080
  backends: [192.168.0.70]
