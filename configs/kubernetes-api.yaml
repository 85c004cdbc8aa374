# One address for the API servers of three Kubernetes nodes. They listen on port 6443 themselves, so the
# balancer uses 8443.
nodes:
  - {id: server1, address: 192.168.0.11}
  - {id: server2, address: 192.168.0.12}
  - {id: server3, address: 192.168.0.13}
vip: 192.168.0.100
loadBalancers:
  - name: kubernetes-api
    listen: vip:8443
    healthCheck: {tcp: true, tls: true}
    backends: [192.168.0.11:6443, 192.168.0.12:6443, 192.168.0.13:6443]
