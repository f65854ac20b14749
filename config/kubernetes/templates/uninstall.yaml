{{- /* Argo CD has no --no-hooks, so state=absent is its way past a hook that cannot succeed. */}}
{{- if or (eq .Values.state "present") (include "shoal.seesCluster" .) }}
# Makes every node retire before Helm deletes the installers. If it is applied like any other object, it only deletes itself.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "shoal.metadata" (list . "uninstall") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # The job restarts containerd under its own pod, and containerd 2.1 gives a container that ends meanwhile the status 255.
  # Only the job's own verdict is final.
  backoffLimit: 4
  podFailurePolicy:
    rules:
      - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
      - {action: FailJob, onExitCodes: {operator: In, values: [1]}}
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels: {{ include "shoal.podLabels" (list . "uninstall") }}
      annotations: {{ include "shoal.podAnnotations" (list . dict) }}
    spec:
      {{- /* Any node will do, also if the selector matches none. */}}
      {{- $placement := omit (include "shoal.hookPlacement" . | fromYaml) "affinity" }}
      {{- set $placement "nodeSelector" (pick $placement.nodeSelector "kubernetes.io/os" "kubernetes.io/arch") | toYaml | nindent 6 }}
      serviceAccountName: {{ include "shoal.name" . }}-uninstall
      containers:
        - name: uninstall
          {{- include "shoal.image" . | nindent 10 }}
          {{- include "shoal.unprivileged" . | nindent 10 }}
          {{- include "shoal.resources" (list . "hooks") | nindent 10 }}
          command: [shoal-node, pod, uninstall, {{ include "shoal.name" . }}, --timeout={{ int .Values.hookTimeout }}]
          env:
            - {name: SHOAL_JOB, value: {{ include "shoal.name" . }}-uninstall}
{{- end }}
