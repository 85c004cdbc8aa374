apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "kube-vip.fullname" . }}
  namespace: {{ quote .Release.Namespace }}
