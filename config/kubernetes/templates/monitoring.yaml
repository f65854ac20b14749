{{- $metadata := include "shoal.metadata" (list . "metrics") | fromYaml }}
{{- $_ := mergeOverwrite $metadata.labels .Values.metrics.labels }}
{{- if .Values.metrics.podMonitor }}
{{- range $component, $path := dict "mirror" "/metrics" "node" "/v1/metrics" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- merge (dict "name" (printf "%s-%s" (include "shoal.name" $) $component)) $metadata | toYaml | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "shoal.selector" (list $ $component) | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      path: {{ $path }}
      relabelings:
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node}
{{- end }}
{{- end }}
{{- if .Values.metrics.prometheusRule }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- toYaml $metadata | nindent 2 }}
spec: {{- .Files.Get "alerts.yaml" | nindent 2 }}
{{- end }}
