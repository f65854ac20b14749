{{- $name := include "shoal.name" . }}
{{- /* None is named "hooks": a Job that an earlier chart has left would uninstall this release with it. */}}
{{- range list "node" "mirror" "test" "uninstall" }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "shoal.metadata" (list $ .) | nindent 2 }}
  {{- if and (eq . "mirror") $.Values.mirror.serviceAccountAnnotations }}
  annotations: {{ toJson $.Values.mirror.serviceAccountAnnotations }}
  {{- end }}
{{- end }}

{{- /* Each grant has an account, rules, and a namespace unless it is for the whole cluster. */}}
{{- define "shoal.grants" }}
{{- $name := include "shoal.name" . }}
test:
  account: test
  namespace: {{ quote .Release.Namespace }}
  rules:
    - {apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ $name }}-node, {{ $name }}-mirror], verbs: [get]}
    - {apiGroups: [""], resources: [pods], verbs: [list]}
uninstall:
  account: uninstall
  namespace: {{ quote .Release.Namespace }}
  rules:
    - {apiGroups: [batch], resources: [jobs], resourceNames: [{{ $name }}-uninstall], verbs: [get, delete]}
    - {apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ $name }}-node], verbs: [get, patch]}
    - {apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ $name }}-mirror], verbs: [get, delete]}
    - {apiGroups: [""], resources: [pods], resourceNames: [{{ $name }}-test], verbs: [delete]}
    - {apiGroups: [""], resources: [pods], verbs: [list]}
{{- if include "shoal.podsMakeKey" . }}
{{- /* Not `create`: a new Secret can ask for the token of any account in the namespace. */}}
key:
  account: mirror
  namespace: {{ quote .Release.Namespace }}
  rules:
    - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-mirror-key, {{ $name }}-mirror], verbs: [get, patch]}
    - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-mirror], verbs: [get]}
{{- end }}
{{- if and (include "shoal.indexRepository" .) (eq .Values.state "present") }}
indexer:
  account: indexer
  namespace: {{ quote .Release.Namespace }}
  rules:
    - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-indexer-key], verbs: [get, patch]}
    - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-indexer-public, {{ $name }}-indexer-records, {{ $name }}-indexer-requests], verbs: [get, patch]}
workloads:
  account: indexer
  rules:
    - {apiGroups: [""], resources: [pods, nodes], verbs: [list]}
    - {apiGroups: [apps], resources: [deployments, statefulsets, daemonsets, replicasets], verbs: [list]}
    - {apiGroups: [batch], resources: [jobs, cronjobs], verbs: [list]}
{{- end }}
{{- if .Values.startupTaint }}
taint: {account: node, rules: [{apiGroups: [""], resources: [nodes], verbs: [get, patch]}]}
{{- end }}
{{- if include "shoal.watchSecrets" . }}
secrets: {account: node, rules: [{apiGroups: [""], resources: [secrets], verbs: [list, watch]}]}
{{- end }}
{{- if include "shoal.events" . }}
{{- /* An Event must be in the namespace of its pod. */}}
events: {account: node, rules: [{apiGroups: [""], resources: [events], verbs: [create]}]}
{{- end }}
{{- if .Values.mirror.zoneLabel }}
zone: {account: mirror, rules: [{apiGroups: [""], resources: [nodes], verbs: [get]}]}
{{- end }}
{{- end }}

{{- range $purpose, $grant := include "shoal.grants" . | fromYaml }}
{{- $kind := empty $grant.namespace | ternary "ClusterRole" "Role" }}
{{- $metadata := dict "name" (printf "%s-%s" $name $purpose) "labels" (include "shoal.labels" (list $ $grant.account) | fromYaml) }}
{{- with $grant.namespace }}{{ $_ := set $metadata "namespace" . }}{{ end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata: {{- toYaml $metadata | nindent 2 }}
rules: {{- toYaml $grant.rules | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ $metadata.name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-{{ $grant.account }}, namespace: {{ quote $.Release.Namespace }}}
{{- end }}
