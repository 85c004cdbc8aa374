# Tests the alerting rules: `promtool test rules tests/alerts.yaml`.
rule_files: [../configs/monitoring/alerts.yaml]
evaluation_interval: 30s
tests:
- name: a calm hour, with one hand-over
  interval: 30s
  input_series:
  - {series: 'kube_vip_vip_held{vip="10.0.0.100",instance="pi1"}', values: '1x60 0x60'}
  - {series: 'kube_vip_vip_held{vip="10.0.0.100",instance="pi2"}', values: '0x60 1x60'}
  - {series: 'kube_vip_vip_fence_armed{vip="10.0.0.100",instance="pi1"}', values: '1x120'}
  - {series: 'kube_vip_vip_fence_armed{vip="10.0.0.100",instance="pi2"}', values: '1x120'}
  - {series: 'kube_vip_vip_gains_total{vip="10.0.0.100",instance="pi2"}', values: '0x60 1x60'}
  - {series: 'kube_vip_vip_conflicts_total{vip="10.0.0.100",instance="pi1"}', values: '0x120'}
  - {series: 'kube_vip_peer_up{peer="pi1",instance="pi2"}', values: '1x120'}
  - {series: 'kube_vip_survives_failure{instance="pi1"}', values: '1x60 0x4 1x56'}
  # A replica.
  - {series: 'kube_vip_backend_up{balancer="db",backend="10.0.0.7:5432",instance="pi1"}', values: '0x120'}
  - {series: 'kube_vip_backend_failing{balancer="db",backend="10.0.0.7:5432",instance="pi1"}', values: '0x120'}
  alert_rule_test:
  - {eval_time: 1h, alertname: KubeVipBackendDown, exp_alerts: []}
  - {eval_time: 1h, alertname: KubeVipNobodyHolds, exp_alerts: []}
  - {eval_time: 1h, alertname: KubeVipMovesOften, exp_alerts: []}
  - {eval_time: 1h, alertname: KubeVipNodeMissing, exp_alerts: []}
  - {eval_time: 1h, alertname: KubeVipNotRedundant, exp_alerts: []}
  - {eval_time: 1h, alertname: KubeVipNoFence, exp_alerts: []}
  - {eval_time: 1h, alertname: KubeVipClaimed, exp_alerts: []}
- name: all that can be wrong
  interval: 30s
  input_series:
  - {series: 'kube_vip_vip_held{vip="10.0.0.100",instance="pi1"}', values: '0x120'}
  - {series: 'kube_vip_vip_held{vip="10.0.0.101",instance="pi1"}', values: '1x120'}
  - {series: 'kube_vip_vip_fence_armed{vip="10.0.0.101",instance="pi1"}', values: '0x120'}
  - {series: 'kube_vip_vip_gains_total{vip="10.0.0.101",instance="pi1"}', values: '0x20 1x20 2x20 3x20 4x40'}
  - {series: 'kube_vip_vip_conflicts_total{vip="10.0.0.101",instance="pi1"}', values: '0x110 1x10'}
  - {series: 'kube_vip_peer_up{peer="pi3",instance="pi1"}', values: '0x120'}
  - {series: 'kube_vip_peer_up{peer="pi3",instance="pi2"}', values: '0x120'}
  - {series: 'kube_vip_peer_up{peer="pi2",instance="pi1"}', values: '0x120'}
  - {series: 'kube_vip_peer_up{peer="pi2",instance="pi3"}', values: '1x120'}
  - {series: 'kube_vip_survives_failure{instance="pi1"}', values: '0x120'}
  - {series: 'kube_vip_survives_failure{instance="pi2"}', values: '1x120'}
  # Without health checks, only the holder knows that a backend is down.
  - {series: 'kube_vip_backend_failing{balancer="web",backend="10.0.0.7:80",instance="pi1"}', values: '1x120'}
  - {series: 'kube_vip_backend_failing{balancer="web",backend="10.0.0.7:80",instance="pi2"}', values: '0x120'}
  - {series: 'kube_vip_backend_failing{balancer="web",backend="10.0.0.8:80",instance="pi1"}', values: '0x120'}
  promql_expr_test:
  - expr: sum by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 1h
    exp_samples:
    - {labels: '{alertname="KubeVipAllNodesDown"}', value: 1}
    - {labels: '{alertname="KubeVipBackendDown"}', value: 1}
    - {labels: '{alertname="KubeVipNobodyHolds"}', value: 1}
    - {labels: '{alertname="KubeVipMovesOften"}', value: 1}
    - {labels: '{alertname="KubeVipNodeMissing"}', value: 1}
    - {labels: '{alertname="KubeVipNotRedundant"}', value: 1}
    - {labels: '{alertname="KubeVipNoFence"}', value: 1}
    - {labels: '{alertname="KubeVipClaimed"}', value: 1}
- name: a holder whose service is dead
  interval: 30s
  input_series:
  - {series: 'kube_vip_vip_held{vip="10.0.0.100",instance="pi1"}', values: '1x60'}
  - {series: 'kube_vip_vip_served{vip="10.0.0.100",instance="pi1"}', values: '1x9 0x50'}
  - {series: 'kube_vip_healthy{instance="pi1"}', values: '1x9 0x50'}
  promql_expr_test:
  - {eval_time: 4m, expr: 'count(ALERTS{alertstate="firing"})', exp_samples: []}
  - {eval_time: 6m, expr: 'count(ALERTS{alertstate="firing"})', exp_samples: [{value: 1}]}
  - {eval_time: 25m, expr: 'count(ALERTS{alertstate="firing"})', exp_samples: [{value: 2}]}
- name: a healthy cluster hides no fault of its namesake, and gets no alert
  interval: 1m
  input_series:
  - {series: 'kube_vip_healthy{cluster="north"}', values: '1x60'}
  - {series: 'kube_vip_healthy{cluster="south"}', values: '0x60'}
  - {series: 'kube_vip_survives_failure{cluster="north"}', values: '1x60'}
  - {series: 'kube_vip_survives_failure{cluster="south"}', values: '0x60'}
  - {series: 'kube_vip_peer_up{cluster="north",peer="pi2"}', values: '1x60'}
  - {series: 'kube_vip_peer_up{cluster="south",peer="pi2"}', values: '0x60'}
  - {series: 'kube_vip_backend_failing{cluster="north",balancer="web",backend="10.0.0.7:80"}', values: '0x60'}
  - {series: 'kube_vip_backend_failing{cluster="south",balancer="web",backend="10.0.0.7:80"}', values: '1x60'}
  - {series: 'kube_vip_vip_held{cluster="north",vip="10.0.0.100"}', values: '1x60'}
  - {series: 'kube_vip_vip_held{cluster="south",vip="10.0.0.100"}', values: '0x60'}
  - {series: 'kube_vip_vip_held{cluster="north",vip="10.0.0.101"}', values: '1x60'}
  - {series: 'kube_vip_vip_held{cluster="south",vip="10.0.0.101"}', values: '1x60'}
  - {series: 'kube_vip_vip_served{cluster="north",vip="10.0.0.101"}', values: '1x60'}
  - {series: 'kube_vip_vip_served{cluster="south",vip="10.0.0.101"}', values: '0x60'}
  - {series: 'kube_vip_vip_fence_armed{cluster="north",vip="10.0.0.101"}', values: '1x60'}
  - {series: 'kube_vip_vip_fence_armed{cluster="south",vip="10.0.0.101"}', values: '0x60'}
  - {series: 'kube_vip_vip_gains_total{cluster="north",vip="10.0.0.101"}', values: '0x30 2x30'}
  - {series: 'kube_vip_vip_gains_total{cluster="south",vip="10.0.0.101"}', values: '0x30 4x30'}
  - {series: 'kube_vip_vip_conflicts_total{cluster="north",vip="10.0.0.101"}', values: '0x60'}
  - {series: 'kube_vip_vip_conflicts_total{cluster="south",vip="10.0.0.101"}', values: '0x55 1x5'}
  promql_expr_test:
  - expr: sum by (alertname, cluster) (ALERTS{alertstate="firing"})
    eval_time: 1h
    exp_samples:
    - {labels: '{alertname="KubeVipBackendDown",cluster="south"}', value: 1}
    - {labels: '{alertname="KubeVipNobodyHolds",cluster="south"}', value: 1}
    - {labels: '{alertname="KubeVipNoAnswer",cluster="south"}', value: 1}
    - {labels: '{alertname="KubeVipNeedsAttention",cluster="south"}', value: 1}
    - {labels: '{alertname="KubeVipMovesOften",cluster="south"}', value: 1}
    - {labels: '{alertname="KubeVipNodeMissing",cluster="south"}', value: 1}
    - {labels: '{alertname="KubeVipNotRedundant",cluster="south"}', value: 1}
    - {labels: '{alertname="KubeVipNoFence",cluster="south"}', value: 1}
    - {labels: '{alertname="KubeVipClaimed",cluster="south"}', value: 1}
- name: clusters without power, beside one that has lost a node
  interval: 1m
  input_series:
  - {series: 'up{cluster="north",job="kube-vip",instance="n1"}', values: '1x30'}
  - {series: 'kube_vip_healthy{cluster="north",job="kube-vip",instance="n1"}', values: '1x30'}
  - {series: 'up{cluster="north",job="kube-vip",instance="n2"}', values: '0x30'}
  # Prometheus has never reached this one.
  - {series: 'up{cluster="south",job="edge/kube-vip-pods",instance="s1"}', values: '0x30'}
  # This one has a job with another name, which it shares with another program.
  - {series: 'up{cluster="west",job="pods",instance="w1"}', values: '1x9 0x20'}
  - {series: 'kube_vip_healthy{cluster="west",job="pods",instance="w1"}', values: '1x9 stale'}
  - {series: 'up{cluster="west",job="pods",instance="w2"}', values: '1x30'}
  # This one has no kube-vip.
  - {series: 'up{cluster="east",job="pods",instance="e1"}', values: '0x30'}
  alert_rule_test:
  - eval_time: 30m
    alertname: KubeVipAllNodesDown
    exp_alerts:
    - exp_labels: {cluster: south, severity: critical}
      exp_annotations:
        summary: "south: No node of kube-vip reports any more"
        description: "All nodes are down, or Prometheus can't reach them. Try `systemctl status kube-vip` on one."
    - exp_labels: {cluster: west, severity: critical}
      exp_annotations:
        summary: "west: No node of kube-vip reports any more"
        description: "All nodes are down, or Prometheus can't reach them. Try `systemctl status kube-vip` on one."
