{{- /* The same files as the kustomization's, with the values put in. */ -}}
{{- if not (or .Values.config.vip .Values.config.services) }}
{{- fail "set config.services, e.g. --set config.services=192.168.0.200-192.168.0.250, or config.vip for the control plane" }}
{{- end }}
{{- $defaults := ternary (dict "follow" "kube-apiserver") (dict) (hasKey .Values.config "vip") }}
{{- $config := toYaml (merge (deepCopy .Values.config) $defaults) }}
{{- $daemonSet := .Files.Get "daemonset.yaml" | fromYaml }}
{{- $pod := $daemonSet.spec.template }}
{{- /* Another configuration replaces the Pods. */}}
{{- $_ := set $pod.metadata "annotations" (dict "kube-vip.io/config" (sha256sum $config)) }}
{{- range $key := list "nodeSelector" "tolerations" "imagePullSecrets" }}
{{- with get $.Values $key }}{{ $_ = set $pod.spec $key . }}{{ end }}
{{- end }}
{{- range $key := list "image" "resources" }}
{{- with get $.Values $key }}{{ $_ = set (first $pod.spec.containers) $key . }}{{ end }}
{{- end }}
{{ .Files.Get "rights.yaml" }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: kube-vip, namespace: kube-system}
data:
  config.yaml: {{ toJson $config }}
---
{{ toYaml $daemonSet }}
