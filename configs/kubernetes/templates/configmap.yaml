{{- if not (or .Values.config.vip .Values.config.services) }}
{{- fail "set config.services, e.g. --set config.services=192.168.0.200-192.168.0.250, or config.vip for the control plane" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kube-vip.fullname" . }}
  namespace: {{ quote .Release.Namespace }}
data:
  config.yaml: |-
    {{- include "kube-vip.config" . | nindent 4 }}
