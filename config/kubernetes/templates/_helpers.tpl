{{- define "shoal.name" -}}
{{- /* The name of a Service begins with a letter, and has no dot. */ -}}
{{- $name := regexReplaceAll "^([0-9])" (replace "." "-" .Release.Name) "shoal-${1}" -}}
{{ ternary $name (printf "%s-shoal" $name) (contains "shoal" $name) | trunc 50 | trimSuffix "-" }}
{{- end }}

{{/* The next five take a list: the root, and the component. */}}
{{- define "shoal.selector" -}}
{{- /* The Service of the sources must not select the one pod that has an address of its own. */ -}}
app.kubernetes.io/name: {{ eq (last .) "indexer" | ternary "shoal-indexer" "shoal" }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "shoal.labels" -}}
{{ include "shoal.selector" . }}
app.kubernetes.io/version: {{ (first .).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- end }}

{{- define "shoal.metadata" -}}
name: {{ include "shoal.name" (first .) }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{- include "shoal.labels" . | nindent 2 }}
{{- end }}

{{- define "shoal.podLabels" -}}
{{ merge (include "shoal.labels" . | fromYaml) ((first .).Values.podLabels | default dict) | toJson }}
{{- end }}

{{- define "shoal.resources" -}}
{{- $values := get (first .).Values (last .) | default dict -}}
{{- /* `helm upgrade --reuse-values` has only the defaults of the earlier chart. */ -}}
resources: {{ $values.resources | default (first .).Values.installer.resources | toJson }}
{{- end }}

{{/* Takes a list: the root, and the chart's own annotations. */}}
{{- define "shoal.podAnnotations" -}}
{{ merge (last .) ((first .).Values.podAnnotations | default dict) | toJson }}
{{- end }}

{{/* Takes a list: the root, and 0 for the mirror's `listen`, 1 for its metrics, 2 for its health or 3 for its sources. */}}
{{- define "shoal.port" }}{{ add ((first .).Values.mirror.firstPort | default 4001) (last .) }}{{ end }}

{{/* `make publish` adds the annotation. */}}
{{- define "shoal.imageName" -}}
{{ .Values.image | default (index (.Chart.Annotations | default dict) "shoal/image") | default "" }}
{{- end }}

{{- define "shoal.image" -}}
image: {{ required "name Shoal's image: --set image=REGISTRY/shoal:TAG (push the release's image there, or run `make image IMAGE=...`)" (include "shoal.imageName" .) | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* Where all pods of the chart run. The node's network works before the CNI plugin does. */}}
{{- define "shoal.placement" -}}
{{- $tolerations := .Values.tolerations | default list }}
{{- with .Values.startupTaint }}{{ $tolerations = append $tolerations (dict "key" . "operator" "Exists") }}{{ end -}}
hostNetwork: true
enableServiceLinks: false
priorityClassName: {{ .Values.priorityClassName | quote }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ merge (dict) (.Values.nodeSelector | default dict) (dict "kubernetes.io/os" "linux") | toJson }}
affinity: {{ toJson .Values.affinity }}
tolerations: {{ toJson $tolerations }}
{{- end }}

{{/*
A hook runs on any one of these nodes that is up, and a node that is down has a NoExecute taint. Kubernetes adds tolerations for those,
unless the pod has some with their keys: ours match no taint.
*/}}
{{- define "shoal.hookPlacement" -}}
{{- $placement := include "shoal.placement" . | fromYaml }}
{{- $tolerations := list (dict "key" "node.kubernetes.io/unschedulable" "operator" "Exists") }}
{{- range $placement.tolerations }}
  {{- if .key }}
    {{- $tolerations = append $tolerations . }}
  {{- else if has (.effect | default "") (list "" "NoSchedule") }}
    {{- $tolerations = append $tolerations (dict "operator" "Exists" "effect" "NoSchedule") }}
  {{- end }}
{{- end }}
{{- range list "node.kubernetes.io/not-ready" "node.kubernetes.io/unreachable" }}
  {{- $tolerations = append $tolerations (dict "key" . "operator" "Equal" "value" "never" "effect" "NoExecute") }}
{{- end }}
{{- range list "node-role.kubernetes.io/control-plane" "CriticalAddonsOnly" }}
  {{- $tolerations = append $tolerations (dict "key" . "operator" "Exists") }}
{{- end }}
{{- set $placement "tolerations" $tolerations | toYaml }}
restartPolicy: Never
{{- end }}

{{- define "shoal.unprivileged" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}
  # The level of the mirror's directory. Runtimes pick two categories for a pod, so no other gets these by chance.
  seLinuxOptions: {level: "s0:c400,c401,c411"}
{{- end }}

{{/* These are empty for false. Under `helm template`, and so under Argo CD, `lookup` does not even return an empty list. */}}
{{- define "shoal.seesCluster" }}{{ if lookup "v1" "ServiceAccount" .Release.Namespace "" }}true{{ end }}{{ end }}
{{- define "shoal.podsMakeKey" }}{{ if not (or .Values.mirror.existingSecret (include "shoal.seesCluster" .)) }}true{{ end }}{{ end }}
{{- define "shoal.metrics" }}{{ if or .Values.metrics.enabled .Values.metrics.podMonitor }}true{{ end }}{{ end }}
{{- define "shoal.watchSecrets" }}{{ if and .Values.snapshotter.enabled .Values.snapshotter.watchSecrets }}true{{ end }}{{ end }}
{{- define "shoal.sharesPulls" }}
{{- if and .Values.containerd.configure (or .Values.mirror.plainImages .Values.lazyPlainImages (not .Values.snapshotter.enabled)) }}true{{ end }}
{{- end }}
{{- define "shoal.indexRepository" }}{{ (.Values.indexer).repository | default "" }}{{ end }}
{{- define "shoal.events" }}{{ if and .Values.snapshotter.enabled .Values.snapshotter.events }}true{{ end }}{{ end }}

{{/* Up to 0.1.4 the default was true. `helm upgrade --reuse-values` carries that along, and no template can tell it from a user's value. */}}
{{- define "shoal.resetsStaleTags" }}{{ if and .Values.mirror.staleTags (not .Values.defaultsVersion) }}true{{ end }}{{ end }}

{{- define "shoal.mirrorDirectory" }}{{ printf "%s/shoal-mirror" (.Values.cache.directory | default "/var/lib") | clean }}{{ end }}

{{/* The mirror's resources. The default request of values.yaml gives way to a lower limit, and to a running mirror's 50m. */}}
{{- define "shoal.mirrorResources" }}
{{- $resources := deepCopy (.Values.mirror.resources | default dict) }}
{{- if eq (toString ($resources.requests).cpu) "250m" }}
  {{- with ($resources.limits).cpu }}
    {{- $millicores := hasSuffix "m" (toString .) | ternary 1 1000 | mulf (toString . | trimSuffix "m") }}
    {{- if lt $millicores 250.0 }}{{ $_ := set $resources.requests "cpu" . }}{{ end }}
  {{- end }}
  {{- if ne (toString .Values.mirror.keepCpuRequest) "false" }}
    {{- $running := lookup "apps/v1" "DaemonSet" .Release.Namespace (printf "%s-mirror" (include "shoal.name" .)) }}
    {{- range dig "spec" "template" "spec" "containers" list $running }}
      {{- if and (eq .name "mirror") (eq (dig "resources" "requests" "cpu" "" .) "50m") }}{{ $_ := set $resources.requests "cpu" "50m" }}{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- toJson $resources }}
{{- end }}
