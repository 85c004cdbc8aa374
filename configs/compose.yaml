# A node in a container, for docker compose and podman-compose (1.0.6 or newer). Each machine needs
# this file, and the same configuration and secret. Create these two as root on one machine, enter
# your addresses, and copy /etc/kube-vip to the others:
#   mkdir -p /etc/kube-vip
#   docker run --rm localhost/kube-vip:0.1.0 sample config >/etc/kube-vip/config.yaml
#   docker run --rm localhost/kube-vip:0.1.0 sample secret >/etc/kube-vip/secret
# Both stay root's. Let only the daemon's group read the secret, on each machine:
#   chgrp 65534 /etc/kube-vip/secret && chmod 640 /etc/kube-vip/secret
# `docker compose exec kube-vip /kube-vip status` shows where the VIP is. To change the
# configuration later, edit it on each machine, and type there:
#   docker compose exec kube-vip /kube-vip reload
services:
  kube-vip:
    image: localhost/kube-vip:0.1.0 # a release names its published image here
    # kube-vip adds the VIP to the machine's own network interface.
    network_mode: host
    command: [start, -c, /etc/kube-vip/config.yaml, --set, user=65534]
    restart: always
    read_only: true
    cap_drop: [ALL]
    # NET_ADMIN and NET_RAW: add and announce addresses. NET_BIND_SERVICE: balancers below port 1024.
    # SYS_NICE and IPC_LOCK: real-time priority and locked memory, for heartbeats on a busy machine.
    # KILL: pass signals on to the daemon. The last four are dropped when the daemon has become its user.
    cap_add: [NET_ADMIN, NET_RAW, NET_BIND_SERVICE, SYS_NICE, IPC_LOCK, KILL, SETUID, SETGID, CHOWN, DAC_OVERRIDE]
    # Enough time to hand the VIP over, and for `drainTimeout`.
    stop_grace_period: 45s
    # Mount the whole configuration directory, because editors replace the file in it. The other two
    # contain the node's state: without them, a new container waits before it votes.
    volumes: ["/etc/kube-vip:/etc/kube-vip:ro", "state:/var/lib/kube-vip", "run:/run/kube-vip"]
volumes: {state: {}, run: {}}
