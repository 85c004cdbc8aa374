#cloud-config
# Use the same file for each machine: it finds itself in `nodes` by its node address. Replace URL
# with the address of the release. This only sets the machines up; to change the configuration later,
# see docs/operations.md#change-the-configuration.
groups: [kube-vip]
write_files:
  - path: /etc/kube-vip/config.yaml
    defer: true
    owner: root:kube-vip
    permissions: "0640"
    content: |
      nodes: ["pi1:192.168.0.1", "pi2:192.168.0.2", "pi3:192.168.0.3"]
      vip: 192.168.0.100
  - path: /etc/kube-vip/secret
    defer: true
    owner: root:kube-vip
    permissions: "0640"
    content: insert the output of `kube-vip sample secret` here
runcmd:
  - curl -fsSL URL/install.sh | sh
  - /usr/local/bin/kube-vip init
