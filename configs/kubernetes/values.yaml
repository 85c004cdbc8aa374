# kube-vip's configuration, with the keys of docs/configuration.md. It needs `vip`, `services` or both. For example:
#   vip: 192.168.0.100
#   services: 192.168.0.200-192.168.0.250
# With `vip`, `follow` is kube-apiserver unless you set it.
config: {}
# Each of these replaces what daemonset.yaml has, unless it is empty.
image: ""
resources: {}
nodeSelector: {}
tolerations: []
imagePullSecrets: []
