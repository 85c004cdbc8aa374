#cloud-config
# Use the same file for each machine: it finds itself in `nodes` by its node address. Replace URL
# with the address of the release. This only sets the machines up; to change the configuration later,
# see docs/operations.md#change-the-configuration.
write_files:
  - path: /etc/kube-vip/config.yaml
    permissions: "0600"
    content: |
      nodes: ["pi1:192.168.0.11", "pi2:192.168.0.12", "pi3:192.168.0.13"]
      vip: 192.168.0.100
  - path: /etc/kube-vip/secret
    permissions: "0600"
    content: |
      insert the output of `kube-vip sample secret` here
runcmd:
  # It downloads the binary, and runs `kube-vip install`. The network may not work yet, so there are several attempts.
  - for pause in 0 5 10 20 40 80; do sleep $pause; curl -fsSL -o /run/get-kube-vip.sh URL/install.sh && sh /run/get-kube-vip.sh && break; done || exit 1
