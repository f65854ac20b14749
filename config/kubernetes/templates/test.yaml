{{- if eq .Values.state "present" }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "shoal.name" . }}-test
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "shoal.podLabels" (list . "test") }}
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
  annotations: {{ include "shoal.podAnnotations" (list . $hook) }}
spec:
  {{- include "shoal.hookPlacement" . | nindent 2 }}
  serviceAccountName: {{ include "shoal.name" . }}-test
  hostPID: true
  containers:
    - name: test
      {{- include "shoal.image" . | nindent 6 }}
      {{- include "shoal.resources" (list . "hooks") | nindent 6 }}
      command: [shoal-node, pod, test, {{ include "shoal.name" . }}, --timeout={{ int .Values.hookTimeout }}]
      # doctor looks at the node.
      securityContext: {privileged: true, runAsUser: 0}
      volumeMounts:
        - {name: config, mountPath: /etc/shoal, readOnly: true}
  volumes:
    - {name: config, configMap: {name: {{ include "shoal.name" . }}-node}}
{{- end }}
