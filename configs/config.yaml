# Edit `nodes` and `vip`, copy this file to each node, and run `sudo kube-vip start -c config.yaml` there.
# `nodes` replaces the Go program's `localPeer` and `remotePeers`, which still work.

# All nodes. Each finds itself by its IP address. `[single]` takes the VIP without asking
nodes:
- {id: server1, address: 192.168.0.1}
- {id: server2, address: 192.168.0.2}
- {id: server3, address: 192.168.0.3}

# The virtual IP: an unused IPv4 or IPv6 address of the nodes' network, or a list of them
vip: 192.168.0.100

# All other keys are optional.

# The network interface that gets the VIP. Without it, the one in the same network
#interface:

# Nodes that should have the VIP, the best one first, e.g. [pi1, pi2]. It moves to the first that has been ready for
# 10s (longer after repeated failures), also after `kube-vip handover`. Without this key, it stays where it is
#prefer:

# A service that must work on the node with the VIP, e.g. dns or {tcp: 443}. If it fails there, the VIP moves
#healthCheck:

# Programs to run when the VIP moves, e.g. {gained: /usr/local/bin/start-it}
#hooks:

# Ports that NAT translates to the node's address, e.g. [53/udp], for a service that answers or listens only there.
# firewalld lets everybody reach them
#redirect:

# Ports that all nodes serve at the same time, e.g. [80, 443, 53/udp]. Their services must run on every node. Clients
# stay with their nodes when the VIP moves
#spread:

# Load balancers for TCP and UDP, e.g. [{listen: vip:80, backends: [web1:8080, web2:8080]}]
#loadBalancers:

# With spread: how long a node that is stopped or cordoned waits for its open connections
#drainTimeout: 30s

# If the node with the VIP fails, another one takes over after this time. Pauses and lost packets of up to half of it
# move nothing. From 50ms to 1m. A Lease in Kubernetes lasts at least 5s
#lease: 2s

# With two nodes, the tiebreaker: true (the default router), the address of a host in one of their networks, or false
# (none, and so no failover)
#tiebreaker: true

# With two nodes whose router has no IPv6: an unused address in its network, outside the DHCP range. Its ARP entry is
# their lock. Without this key: a link-local IPv6 address
#lockAddress:

# Port, or address:port, of a read-only status page. It has /metrics for Prometheus
#statusPage:

# File with the secret by which the nodes recognize each other. Without this key: /etc/kube-vip/secret, if it exists
#secretFile:

# Where the node remembers its votes, instead of /var/lib/kube-vip/ID or systemd's $STATE_DIRECTORY
#stateDir:

# User of the process that talks to nodes and clients, instead of the one who starts kube-vip
#user:

# Path of a kubeconfig file; not needed in a Pod. Without `nodes`, a Lease in that cluster decides who has the VIP
#kubeconfig:

# Addresses for Kubernetes Services of type LoadBalancer, e.g. [10.0.0.200-10.0.0.250]. `public=203.0.113.8/29` names
# a range; `requested` after it keeps it for Services that request it. `requested` alone allows any address of the
# nodes' networks
#services:

# Who chooses the node for a Service: nodes (they themselves, even while no API server answers), or lease (one Lease
# for all, as in the Go program)
#election: nodes

# The TCP and UDP port of nodes that find each other through Kubernetes
#clusterPort: 10000
