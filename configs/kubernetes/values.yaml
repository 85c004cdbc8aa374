# kube-vip's configuration, with the keys of docs/configuration.md. It needs `vip`, `services` or both. For example:
#   vip: 192.168.0.100
#   services: 192.168.0.200-192.168.0.250
# With `vip`, `healthCheck` is kube-apiserver unless you set it. Without `services`, the Pods then only run on the control plane.
# Each release has its own Lease. Only `kube-vip` in kube-system has that of the Go program, plndr-cp-lock. If another
# release replaces the Go program, set `leaseName: plndr-cp-lock`.
config: {}
image:
  repository: localhost/kube-vip
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
metrics:
  # The port on each node for /metrics and the status page. 0: none.
  port: 0
podAnnotations: {}
podLabels: {}
imagePullSecrets: []
affinity: {}
nodeSelector: {}
tolerations:
  - operator: Exists
# Without a request for CPU, other Pods can delay kube-vip's heartbeats. A limit would do the same.
resources:
  requests:
    cpu: 100m
    memory: 32Mi
