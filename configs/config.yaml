# Configuration of kube-vip, the same on all nodes. After a change on one node, type `sudo kube-vip reload` there.
#   kube-vip check -c config.yaml --here    finds every problem, with its line
#   kube-vip start -c config.yaml           runs this node
# All nodes also need the same secret: create it with `kube-vip keygen /etc/kube-vip/secret`, then copy that file.

# All nodes that share the address. The list is the same on every node: each one finds itself by its own IP address
peers:
- {id: server1, address: 192.168.0.1}
- {id: server2, address: 192.168.0.2}
- {id: server3, address: 192.168.0.3}

# The shared address, IPv4 or IPv6, or a list of them. Choose unused ones from the nodes' network
vip: 192.168.0.100

# Load balancers for TCP and UDP. This example listens on the shared address.
#loadBalancers:
#- port: 80
#  bindToVip: true
#  backends: [192.168.0.70:8080, 192.168.0.71:8080]

# A load balancer can have these keys: name, type, port, bindToVip, vip, backendPort, backends, balance, healthCheck,
# closeWhenDown, sendProxy, connectTimeout, idleTimeout

# All other keys, with their defaults.

# The network interface that gets the shared address, e.g. eth0. Default: the one that is in the same network as the
# address
#interface:

# The node that should have the address, or several, the best one first, e.g. [pi1, pi2]. The address moves to the
# first of them that has been ready for 10s, unless you moved it with `kube-vip handover`. If a node fails repeatedly,
# it has to be ready for longer each time. Default: the address stays where it is
#prefer:

# A service that must work on the node with the address, e.g. {dns: example.com}. If it fails there, the address moves
# to a node where it works
#follow:

# Programs to run when a node gets or loses the address, e.g. {gained: /usr/local/bin/start-it}
#hooks:

# A systemd unit that runs only on the node with the address, e.g. postgresql. kube-vip starts it when the address has
# arrived, and stops it before the address leaves
#unit:

# Ports that NAT translates from the shared address to the node's own, e.g. [53/udp]. For a UDP service that answers
# from the wrong address, or a service that listens only on the node's own. firewalld lets everybody reach these ports
#redirect:

# Ports that all nodes serve at the same time, e.g. [80, 443, 53/udp]. Their services must run on every node. Each
# client stays with its node when the address moves
#spread:

# With spread: how long a node waits for its open connections when it is stopped, rebooted or cordoned. New clients go
# to the others at once
#drainTimeout: 30s

# How quickly another node takes over: lan (heartbeat 50ms, lease 250ms), fast (15ms and 60ms, only for quiet wired
# networks), pod (150ms and 900ms, without real-time priority; the default for Kubernetes Services), wifi (500ms and
# 3s), or your own {heartbeat: …, lease: …}
#timing: lan

# With two nodes, who has the third vote: the address of a host in their network, true (the default router), or false
# (the node that has the address; the other one then never takes over by itself). Default: true, but false for an
# address with a unit
#router:

# Path of a kubeconfig file. Without peers, a Lease in that Kubernetes cluster decides who has the address. Not needed
# in a Pod
#kubeconfig:

# Who decides which node has the address of a Kubernetes Service: nodes (the nodes themselves, even while no API server
# answers), or lease (one Lease for all, as in the Go program kube-vip; not together with peers or singleNode)
#election: nodes

# How long a Lease lasts. If its holder fails, nobody has the address for this time. The API server may be slow for
# half of it
#kubernetesLease: 15s

# The TCP and UDP port of nodes that find each other through Kubernetes
#peerPort: 10000

# Addresses for Kubernetes Services of type LoadBalancer, e.g. 10.0.0.200-10.0.0.250. Separate several ranges by
# commas. `public=203.0.113.8/29` gives one a name, and `requested` after it keeps it for Services that request it.
# `requested` alone allows any address of the nodes' networks
#services:

# true: this is the only node. It needs no other node to take the address
#singleNode: false

# Directory in which the node remembers its votes. Default: /var/lib/kube-vip/ID, or systemd's $STATE_DIRECTORY
#stateDir:

# Port, or address:port, of a web page that shows where each address is. It also has /metrics for Prometheus. Nothing
# can be changed there
#page:

# File with the secret that proves to the other nodes that this one belongs to them. `kube-vip keygen` creates it; copy
# it to all nodes. Default: /etc/kube-vip/secret, if it exists
#secretFile:

# User (name or number) of the process that talks to other nodes and to clients. Default: the user who starts kube-vip
#user:
