# The permissions of kube-vip. It only writes one Secret, three Leases, Events and the status of Services.
apiVersion: v1
kind: ServiceAccount
metadata: {name: kube-vip, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: kube-vip, namespace: kube-system}
rules:
  # The list of the nodes that run kube-vip, and their common secret.
  - {apiGroups: [""], resources: [secrets], resourceNames: [kube-vip], verbs: [create, get, list, watch, patch]}
  # The Go program kube-vip has addresses as long as it has one of these.
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [plndr-cp-lock, plndr-svcs-lock], verbs: [get, list, watch, update]}
  # The tiebreaker of two nodes.
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [kube-vip-tie-breaker], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [kubevip], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: kube-vip, namespace: kube-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kube-vip}
subjects: [{kind: ServiceAccount, name: kube-vip, namespace: kube-system}]
---
# Only needed for Services of type LoadBalancer.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: kube-vip}
rules:
  - {apiGroups: [""], resources: [services, nodes], verbs: [list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  - {apiGroups: [""], resources: [services/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: kube-vip}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: kube-vip}
subjects: [{kind: ServiceAccount, name: kube-vip, namespace: kube-system}]
