{{- /* A container that runs `nydusctl preheat` on its node's mirror. It takes a list: the root, its name, and the arguments. */}}
{{- define "shoal.preheatContainer" }}
{{- $root := first . }}
{{- $directory := include "shoal.mirrorDirectory" $root }}
{{- $command := list "nydusctl" "preheat" (printf "--mirror-dir=%s/data" $directory) }}
{{- if $root.Values.lazyPlainImages }}{{ $command = append $command "--index" }}{{ end -}}
- name: {{ index . 1 }}
  {{- include "shoal.image" $root | nindent 2 }}
  {{- include "shoal.unprivileged" $root | nindent 2 }}
  {{- include "shoal.resources" (list $root "preheat") | nindent 2 }}
  command: {{ concat $command (last .) | toJson }}
  env: {{ prepend ($root.Values.preheat.env | default list) (dict "name" "DOCKER_CONFIG" "value" "/etc/shoal-pull") | toJson }}
  volumeMounts:
    - {name: cache, mountPath: {{ $directory }}, readOnly: true}
    - {name: tmp, mountPath: /tmp}
    {{- if $root.Values.preheat.pullSecret }}
    - {name: pull, mountPath: /etc/shoal-pull, readOnly: true}
    {{- end }}
{{- end }}

{{- define "shoal.preheatVolumes" -}}
automountServiceAccountToken: false
{{- with .Values.preheat.serviceAccountName }}
serviceAccountName: {{ quote . }}
{{- end }}
securityContext: {fsGroup: 65532}
volumes:
  # With DirectoryOrCreate, each restart of kubelet would make it again, also on a node that has retired.
  - {name: cache, hostPath: {path: {{ include "shoal.mirrorDirectory" . }}}}
  - {name: tmp, emptyDir: {}}
  {{- with .Values.preheat.pullSecret }}
  - {name: pull, secret: {secretName: {{ quote . }}, defaultMode: 288, items: [{key: .dockerconfigjson, path: config.json}]}}
  {{- end }}
{{- end }}

{{- if and (eq .Values.state "present") .Values.preheat }}
{{- with .Values.preheat.everyNode }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "shoal.metadata" (list $ "preheat") | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "shoal.selector" (list $ "preheat") | nindent 6 }}
  # Its pods serve nothing, and nodes that fetch together share the work.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 100%}
  template:
    metadata:
      labels: {{ include "shoal.podLabels" (list $ "preheat") }}
      annotations: {{ include "shoal.podAnnotations" (list $ dict) }}
    spec:
      {{- omit (include "shoal.placement" $ | fromYaml) "priorityClassName" | toYaml | nindent 6 }}
      {{- include "shoal.preheatVolumes" $ | nindent 6 }}
      terminationGracePeriodSeconds: 1
      initContainers:
        {{- range $index, $name := . }}
        {{- include "shoal.preheatContainer" (list $ (printf "preheat-%d" $index) (list "--nodes=1" "--" $name)) | nindent 8 }}
        {{- end }}
      containers:
        - name: done
          {{- include "shoal.image" $ | nindent 10 }}
          {{- include "shoal.unprivileged" $ | nindent 10 }}
          {{- include "shoal.resources" (list $ "preheat") | nindent 10 }}
          command: [shoal-node, pod, pause]
          env:
            - {name: NYDUSCTL_MIRROR_DIR, value: {{ include "shoal.mirrorDirectory" $ }}/data}
          volumeMounts:
            - {name: cache, mountPath: {{ include "shoal.mirrorDirectory" $ }}, readOnly: true}
{{- end }}
{{- range $index, $job := .Values.preheat.jobs }}
{{- $arguments := list (printf "--nodes=%v" (.nodes | default "all")) }}
{{- with .zone }}{{ $arguments = append $arguments (printf "--zone=%s" .) }}{{ end }}
{{- with .platform }}{{ $arguments = append $arguments (printf "--platform=%s" .) }}{{ end }}
{{- $container := include "shoal.preheatContainer" (list $ "preheat" (concat $arguments (list "--" .name))) }}
{{- $placement := omit (include "shoal.hookPlacement" $ | fromYaml) "priorityClassName" | toYaml }}
{{- /* A Job cannot be changed, so each revision has its own. */}}
{{- $metadata := print (include "shoal.podLabels" (list $ "preheat-job")) $.Values.podAnnotations }}
{{- $hash := print $index $metadata $container $placement $.Values.preheat.pullSecret ($.Values.preheat.serviceAccountName | default "") $.Release.Revision | sha256sum | trunc 6 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- $name := printf "%s-preheat-%s" (include "shoal.name" $ | trunc 40 | trimSuffix "-") $hash }}
  {{- set (include "shoal.metadata" (list $ "preheat-job") | fromYaml) "name" $name | toYaml | nindent 2 }}
spec:
  # A repetition continues. The first tries may precede the node's mirror.
  backoffLimit: 6
  template:
    metadata:
      labels: {{ include "shoal.podLabels" (list $ "preheat-job") }}
      annotations: {{ include "shoal.podAnnotations" (list $ dict) }}
    spec:
      {{- $placement | nindent 6 }}
      {{- include "shoal.preheatVolumes" $ | nindent 6 }}
      terminationGracePeriodSeconds: 1
      containers:
        {{- $container | nindent 8 }}
{{- end }}
{{- end }}
