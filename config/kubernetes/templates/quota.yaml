{{- $class := .Values.priorityClassName | default "" }}
{{- if and (ne (toString .Values.priorityQuota) "false") (hasPrefix "system-" $class) (ne .Release.Namespace "kube-system") }}
# GKE admits pods of this class only in a namespace that has a quota for it.
apiVersion: v1
kind: ResourceQuota
metadata: {{- include "shoal.metadata" (list . "priority") | nindent 2 }}
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [{{ quote $class }}]}
{{- end }}
