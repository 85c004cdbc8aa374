{{/* The name of the objects in the release's namespace. */}}
{{- define "kube-vip.fullname" -}}
{{- if contains "kube-vip" .Release.Name }}
{{- .Release.Name }}
{{- else }}
{{- .Release.Name }}-kube-vip
{{- end }}
{{- end }}

{{/* The name of what releases in different namespaces would otherwise share: roles, the Lease, and directories on the nodes. */}}
{{- define "kube-vip.uniqueName" -}}
{{- if ne .Release.Namespace "kube-system" }}{{ .Release.Namespace }}-{{ end }}
{{- include "kube-vip.fullname" . }}
{{- end }}

{{- define "kube-vip.labels" -}}
app.kubernetes.io/name: kube-vip
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* kube-vip's configuration file: `config`, with the chart's defaults. */}}
{{- define "kube-vip.config" -}}
{{- $config := deepCopy .Values.config }}
{{- $uniqueName := include "kube-vip.uniqueName" . }}

{{- if and (ne $uniqueName "kube-vip") (not $config.leaseName) }}
{{- $_ := set $config "leaseName" $uniqueName }}
{{- end }}

{{- if and $config.vip (not $config.healthCheck) }}
{{- $_ := set $config "healthCheck" "kube-apiserver" }}
{{- end }}

{{- with .Values.metrics.port }}
{{- $_ := set $config "statusPage" (int .) }}
{{- end }}

{{- toYaml $config }}
{{- end }}

{{/* Not empty if the nodes have to find each other, which takes more permissions. `spread` may be at any level of `config`. */}}
{{- define "kube-vip.hasPeers" -}}
{{- if or .Values.config.services (contains "spread:" (toYaml .Values.config)) }}true{{ end }}
{{- end }}

{{/* The namespace of a Lease that is given as NAME or NAMESPACE/NAME. */}}
{{- define "kube-vip.namespaceOf" -}}
{{- if contains "/" . }}{{ dir . }}{{ else }}kube-system{{ end }}
{{- end }}

{{- define "kube-vip.lease" -}}
{{- (include "kube-vip.config" . | fromYaml).leaseName | default "plndr-cp-lock" }}
{{- end }}

{{- define "kube-vip.servicesLease" -}}
{{- .Values.config.servicesLeaseName | default "plndr-svcs-lock" }}
{{- end }}

{{- define "kube-vip.subjects" -}}
- kind: ServiceAccount
  name: {{ include "kube-vip.fullname" . }}
  namespace: {{ quote .Release.Namespace }}
{{- end }}
