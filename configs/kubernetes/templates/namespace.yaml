{{- if eq .Release.Namespace "kube-vip-nodes" }}
{{- fail "kube-vip-nodes is only for the nodes' Secret. Choose another namespace" }}
{{- end }}
{{- if include "kube-vip.hasPeers" . }}
# Whoever may write a Secret can get the token of any account in its namespace. So put nothing else into this one.
apiVersion: v1
kind: Namespace
metadata:
  name: kube-vip-nodes
{{- end }}
