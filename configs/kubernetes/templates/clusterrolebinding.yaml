{{- if include "kube-vip.hasPeers" . }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "kube-vip.uniqueName" . }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "kube-vip.uniqueName" . }}
subjects:
  {{- include "kube-vip.subjects" . | nindent 2 }}
{{- end }}
