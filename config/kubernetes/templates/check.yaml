{{- if and (eq .Values.state "present") .Release.IsUpgrade }}
{{- $name := include "shoal.name" . }}
{{- $files := dict "mirror.json" (print (include "shoal.mirrorJson" .) "\n") }}
{{- $_ := set $files "registry-ca.crt" (include "shoal.authorities" .) }}
{{- $_ := set $files "source-ca.crt" (include "shoal.sourceAuthorities" .) }}
{{- $running := lookup "v1" "ConfigMap" .Release.Namespace (print $name "-mirror") }}
{{- if and $running (not (deepEqual $running.data $files)) }}
{{- $hook := dict "helm.sh/hook" "pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $config := get $files "mirror.json" | fromJson }}
{{- /* `shoal-node pod mirror` waits for a data_dir of its own user, and the check writes nothing there. */}}
{{- $_ := set $config "data_dir" "/proc/self" }}
{{- /* A mirror starts without the Secret of its handoffs too. */}}
{{- with $config.handoff }}{{ $_ := set . "token_file" "/etc/shoal/cluster.key" }}{{ end }}
# Has the new image check a changed configuration, before Helm replaces the first mirror.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "shoal.metadata" (list . "check") | nindent 2 }}
  annotations: {{ merge (dict "helm.sh/hook-weight" "-1" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded,hook-failed") $hook | toJson }}
data: {{ merge (dict "mirror.json" (toJson $config) "cluster.key" (sha256sum "no cluster has this key")) $files | toJson }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "shoal.metadata" (list . "check") | nindent 2 }}
  annotations: {{ merge (dict "helm.sh/hook-output-log-policy" "hook-failed") $hook | toJson }}
spec:
  backoffLimit: 0
  podFailurePolicy:
    rules:
      - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels: {{ include "shoal.podLabels" (list . "check") }}
      annotations: {{ include "shoal.podAnnotations" (list . dict) }}
    spec:
      {{- include "shoal.hookPlacement" . | nindent 6 }}
      serviceAccountName: {{ $name }}-mirror
      automountServiceAccountToken: false
      securityContext: {fsGroup: 65532}
      initContainers:
        - name: configure
          {{- include "shoal.image" . | nindent 10 }}
          {{- include "shoal.unprivileged" . | nindent 10 }}
          {{- include "shoal.resources" (list . "hooks") | nindent 10 }}
          command: [shoal-node, pod, mirror, --output=/run/shoal/nydus-p2p.toml, --node=any, --address=127.0.0.1]
          volumeMounts:
            - {name: config, mountPath: /etc/shoal, readOnly: true}
            - {name: run, mountPath: /run/shoal}
      containers:
        - name: check
          {{- include "shoal.image" . | nindent 10 }}
          {{- include "shoal.unprivileged" . | nindent 10 }}
          {{- include "shoal.resources" (list . "hooks") | nindent 10 }}
          command: [nydus-p2p, --config=/run/shoal/nydus-p2p.toml, --check-config]
          env: {{ .Values.mirror.env | default list | toJson }}
          volumeMounts:
            - {name: config, mountPath: /etc/shoal, readOnly: true}
            - {name: key, mountPath: /etc/shoal-key, readOnly: true}
            - {name: run, mountPath: /run/shoal, readOnly: true}
            {{- range $index, $source := .Values.sources }}{{ if dig "lend" "secret" "" $source }}
            - {name: account-{{ $index }}, mountPath: /etc/shoal-accounts/{{ $index }}, readOnly: true}
            {{- end }}{{ end }}
      volumes:
        - {name: config, configMap: {name: {{ $name }}-check}}
        - {name: run, emptyDir: {medium: Memory}}
        # A missing Secret is optional here, so that the check names its file at once.
        {{- with .Values.mirror.existingSecret }}
        - {name: key, secret: {secretName: {{ quote . }}, defaultMode: 288, optional: true}}
        {{- else }}
        - {name: key, configMap: {name: {{ $name }}-check, defaultMode: 288}}
        {{- end }}
        {{- range $index, $source := .Values.sources }}{{ with dig "lend" "secret" "" $source }}
        - {name: account-{{ $index }}, secret: {secretName: {{ quote . }}, defaultMode: 288, optional: true}}
        {{- end }}{{ end }}
{{- end }}
{{- end }}
