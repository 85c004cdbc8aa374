{{- $name := include "kube-vip.uniqueName" . }}
{{- $lease := include "kube-vip.lease" . }}
{{- $servicesLease := include "kube-vip.servicesLease" . }}
{{- $servicesNamespace := include "kube-vip.namespaceOf" $servicesLease }}
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ include "kube-vip.namespaceOf" $lease | quote }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  {{- include "kube-vip.subjects" . | nindent 2 }}
{{- if include "kube-vip.hasPeers" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: kube-vip-nodes
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  {{- include "kube-vip.subjects" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-services
  namespace: kube-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-services
subjects:
  {{- include "kube-vip.subjects" . | nindent 2 }}
{{- end }}
{{- if ne $servicesNamespace "kube-system" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-services
  namespace: {{ quote $servicesNamespace }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-services
subjects:
  {{- include "kube-vip.subjects" . | nindent 2 }}
{{- end }}
