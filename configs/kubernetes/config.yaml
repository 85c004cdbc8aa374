# The control plane's address. A Lease decides who has it. With only one machine, add `nodes: [single]`.
vip: 192.168.0.100
# The VIP is on a node whose API server works.
healthCheck: kube-apiserver
# Lets all API servers serve, so that a node that reboots only ends its own connections.
#spread: [6443]
# Addresses for Services of type LoadBalancer.
services: 192.168.0.200-192.168.0.250
