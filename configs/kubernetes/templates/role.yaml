{{- $name := include "kube-vip.uniqueName" . }}
{{- $lease := include "kube-vip.lease" . }}
{{- $servicesLease := include "kube-vip.servicesLease" . }}
{{- $servicesNamespace := include "kube-vip.namespaceOf" $servicesLease }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ include "kube-vip.namespaceOf" $lease | quote }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ base $lease | quote }}]
    verbs: [get, create, update]
{{- if include "kube-vip.hasPeers" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: kube-vip-nodes
rules:
  # The list of the nodes that run kube-vip, and their common secret.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [kube-vip]
    verbs: [create, get, list, watch, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-services
  namespace: kube-system
rules:
  # The Go program's Lease for Services, and the tiebreaker of two nodes.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ base $servicesLease | quote }}, kube-vip-tiebreaker]
    verbs: [get, create, update]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [kubevip]
    verbs: [list, watch]
{{- end }}
{{- if ne $servicesNamespace "kube-system" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-services
  namespace: {{ quote $servicesNamespace }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ base $servicesLease | quote }}]
    verbs: [get, create, update]
{{- end }}
