{{- /* The same files as the kustomization's, with the values put in. */ -}}
{{- $config := deepCopy .Values.config }}
{{- if not (or $config.vip $config.services) }}
{{- fail "set config.services, e.g. --set config.services=192.168.0.200-192.168.0.250, or config.vip for the control plane" }}
{{- end }}
{{- if eq .Release.Namespace "kube-vip-nodes" }}
{{- fail "kube-vip-nodes is only for the nodes' Secret. Choose another namespace" }}
{{- end }}
{{- $name := ternary .Release.Name (printf "%s-kube-vip" .Release.Name) (contains "kube-vip" .Release.Name) }}
{{- /* What all releases could share is named after the release and its namespace. */}}
{{- $unique := ternary $name (printf "%s-%s" .Release.Namespace $name) (eq .Release.Namespace "kube-system") }}
{{- if and (ne $unique "kube-vip") (not $config.leaseName) }}{{ $_ := set $config "leaseName" $unique }}{{ end }}
{{- $own := dict "name" $name "namespace" .Release.Namespace }}
{{- $labels := dict "app.kubernetes.io/name" "kube-vip" "app.kubernetes.io/instance" .Release.Name }}
{{- $daemonSet := .Files.Get "daemonset.yaml" | fromYaml }}
{{- $pod := $daemonSet.spec.template }}
{{- $container := first $pod.spec.containers }}
{{- $_ := set $daemonSet "metadata" (merge (dict "labels" $labels) $own) }}
{{- $_ = set $daemonSet.spec.selector "matchLabels" $labels }}
{{- $_ = set $pod.metadata "labels" (merge (deepCopy $labels) .Values.podLabels) }}
{{- $_ = set (first $pod.spec.volumes).configMap "name" $name }}
{{- range rest $pod.spec.volumes }}{{ $_ = set .hostPath "path" (replace "kube-vip" $unique .hostPath.path) }}{{ end }}
{{- $_ = set $container "image" (printf "%s:%v" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion)) }}
{{- $_ = set $container "imagePullPolicy" .Values.image.pullPolicy }}
{{- with .Values.resources }}{{ $_ = set $container "resources" . }}{{ end }}
{{- with .Values.metrics.port }}
{{- $_ = set $container "ports" (list (dict "name" "metrics" "containerPort" .)) }}
{{- $_ = set $config "statusPage" (int .) }}
{{- end }}
{{- if and $config.vip (not $config.healthCheck) }}{{ $_ = set $config "healthCheck" "kube-apiserver" }}{{ end }}
{{- if and (not $config.services) (hasPrefix "kube-apiserver" (toString $config.healthCheck)) }}
{{- $_ = set $pod.spec "affinity" (fromYaml "{nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]}]}}}") }}
{{- end }}
{{- range $key := list "affinity" "nodeSelector" "tolerations" "imagePullSecrets" }}
{{- with get $.Values $key }}{{ $_ = set $pod.spec $key . }}{{ end }}
{{- end }}
{{- /* Another configuration replaces the Pods. */}}
{{- $_ = set $pod.metadata "annotations" (merge (dict "kube-vip.io/config" (sha256sum (toYaml $config))) .Values.podAnnotations) }}
{{- $permissions := .Files.Get "rbac.yaml" }}
{{- if not (or $config.services (contains "spread:" (toYaml $config))) }}
{{- $permissions = first (splitList "---\n# The rest" $permissions) }}
{{- end }}
{{- /* After the account come the Role and the RoleBinding for one Lease. A Lease in another namespace needs a copy of them. */}}
{{- $forOneLease := join "\n---\n" (slice (splitList "\n---\n" $permissions) 1 3) }}
{{- range $key, $default := dict "leaseName" "plndr-cp-lock" "servicesLeaseName" "plndr-svcs-lock" }}
{{- $lease := get $config $key | default $default }}
{{- if not (has (dir $lease) (list "." "kube-system")) }}
{{- $metadata := printf "metadata: {name: kube-vip-%s, namespace: %q}" (lower $key) (dir $lease) }}
{{- $copy := $forOneLease | replace "plndr-cp-lock" $default | replace "metadata: {name: kube-vip, namespace: kube-system}" $metadata }}
{{- $permissions = printf "%s\n---\n%s" $permissions $copy }}
{{- end }}
{{- $permissions = replace $default (quote (base $lease)) $permissions }}
{{- end }}
{{- range splitList "\n---\n" $permissions }}
{{- $object := fromYaml . }}
{{- if eq $object.kind "ServiceAccount" }}
{{- $_ = set $object "metadata" $own }}
{{- else if ne $object.kind "Namespace" }}
{{- $_ = set $object.metadata "name" (replace "kube-vip" $unique $object.metadata.name) }}
{{- end }}
{{- if $object.roleRef }}
{{- $_ = set $object.roleRef "name" $object.metadata.name }}
{{- $_ = set $object "subjects" (list (merge (dict "kind" "ServiceAccount") $own)) }}
{{- end }}
{{ toYaml $object }}
---
{{- end }}
{{- $_ = set $pod.spec "serviceAccountName" $name }}
apiVersion: v1
kind: ConfigMap
metadata: {{ toJson $own }}
data:
  config.yaml: {{ toJson (toYaml $config) }}
---
{{ toYaml $daemonSet }}
