# The permissions of kube-vip. SECURITY.md says what they allow.
apiVersion: v1
kind: ServiceAccount
metadata: {name: kube-vip, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: kube-vip, namespace: kube-system}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [plndr-cp-lock], verbs: [get, create, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: kube-vip, namespace: kube-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kube-vip}
subjects: [{kind: ServiceAccount, name: kube-vip, namespace: kube-system}]
---
# The rest is only needed with `services` or `spread`.
# Whoever may write a Secret can get the token of any account in its namespace. So put nothing else into this one.
apiVersion: v1
kind: Namespace
metadata: {name: kube-vip-nodes}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: kube-vip, namespace: kube-vip-nodes}
rules:
  # The list of the nodes that run kube-vip, and their common secret.
  - {apiGroups: [""], resources: [secrets], resourceNames: [kube-vip], verbs: [create, get, list, watch, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: kube-vip, namespace: kube-vip-nodes}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kube-vip}
subjects: [{kind: ServiceAccount, name: kube-vip, namespace: kube-system}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: kube-vip-services, namespace: kube-system}
rules:
  # The Go program's Lease for Services, and the tiebreaker of two nodes.
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [plndr-svcs-lock, kube-vip-tiebreaker], verbs: [get, create, update]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [kubevip], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: kube-vip-services, namespace: kube-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kube-vip-services}
subjects: [{kind: ServiceAccount, name: kube-vip, namespace: kube-system}]
---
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
