# Alerts for Prometheus. See docs/troubleshooting.md.
# With several clusters, give the targets of each a label `cluster`.
groups:
- name: kube-vip
  rules:
  - alert: KubeVipAllNodesDown
    # A job without kube-vip in its name is only recognized for a day after its last answer.
    expr: |
      count by (cluster) (up{job=~".*kube-vip.*"} or (up and on (job, instance) count_over_time(kube_vip_healthy[1d])))
        unless on (cluster) kube_vip_healthy
      or on () absent(kube_vip_healthy)
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "{{ with $labels.cluster }}{{ . }}: {{ end }}No node of kube-vip reports any more"
      description: "All nodes are down, or Prometheus can't reach them. Try `systemctl status kube-vip` on one."
  - alert: KubeVipBackendDown
    expr: max by (cluster, balancer, backend) (kube_vip_backend_failing) == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ with $labels.cluster }}{{ . }}: {{ end }}Backend {{ $labels.backend }} of {{ $labels.balancer }} is down"
      description: "`kube-vip status` on any node shows why its check fails."
  - alert: KubeVipNobodyHolds
    expr: sum by (cluster, vip) (kube_vip_vip_held) == 0
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: "{{ with $labels.cluster }}{{ . }}: {{ end }}No node holds {{ $labels.vip }}"
      description: "`kube-vip status` on any node shows why, and what to do."
  - alert: KubeVipNoAnswer
    expr: max by (cluster, vip) (kube_vip_vip_served) == 0 and sum by (cluster, vip) (kube_vip_vip_held) > 0
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: "{{ with $labels.cluster }}{{ . }}: {{ end }}Clients of {{ $labels.vip }} get no answer"
      description: "`kube-vip status` on any node says why."
  - alert: KubeVipNeedsAttention
    expr: min by (cluster) (kube_vip_healthy) == 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ with $labels.cluster }}{{ . }}: {{ end }}Something in the cluster needs an administrator"
      description: "`kube-vip status` on any node says what."
  - alert: KubeVipMovesOften
    expr: sum by (cluster, vip) (round(increase(kube_vip_vip_gains_total[1h]))) > 3
    labels: {severity: warning}
    annotations:
      summary: "{{ with $labels.cluster }}{{ . }}: {{ end }}{{ $labels.vip }} moved {{ $value }} times within an hour"
      description: "`kube-vip status` shows the reasons. Drills and upgrades count too. Otherwise the network may lose packets, or a service fails from time to time."
  - alert: KubeVipNodeMissing
    expr: max by (cluster, peer) (kube_vip_peer_up) == 0
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "{{ with $labels.cluster }}{{ . }}: {{ end }}No node can reach {{ $labels.peer }}"
      description: "If another node fails, there may be no quorum, and then no node holds a VIP."
  - alert: KubeVipNotRedundant
    expr: min by (cluster) (kube_vip_survives_failure) == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ with $labels.cluster }}{{ . }}: {{ end }}If one more machine fails, clients of an address get no answer"
      description: "The last line of `kube-vip status` on any node says which machine, and why."
  - alert: KubeVipNoFence
    expr: kube_vip_vip_held == 1 and kube_vip_vip_fence_armed == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ with $labels.cluster }}{{ . }}: {{ end }}{{ $labels.instance }} holds {{ $labels.vip }} without a kernel fence"
      description: "If that machine fails, the others wait a few seconds longer before they take over. `kube-vip status` on it shows why there is no fence."
  - alert: KubeVipClaimed
    expr: increase(kube_vip_vip_conflicts_total[10m]) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ with $labels.cluster }}{{ . }}: {{ end }}Another machine uses {{ $labels.vip }}"
      description: "Clients reach either of the two. `kube-vip status` on {{ $labels.instance }} shows the other machine's MAC address. Remove the VIP from it."
