{{- if eq .Values.state "present" }}
apiVersion: v1
kind: Pod
metadata:
  {{- include "shoal.metadata" (list . "test") | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  {{- include "shoal.hookPlacement" . | nindent 2 }}
  hostPID: true
  containers:
    - name: test
      {{- include "shoal.image" . | nindent 6 }}
      command: [shoal-node, pod, test, {{ include "shoal.name" . }}, --timeout={{ int .Values.hookTimeout }}]
      # doctor looks at the node.
      securityContext: {privileged: true, runAsUser: 0}
      volumeMounts:
        - {name: config, mountPath: /etc/shoal, readOnly: true}
  volumes:
    - {name: config, configMap: {name: {{ include "shoal.name" . }}-node}}
{{- end }}
