{{- $metadata := include "shoal.metadata" (list . "metrics") | fromYaml }}
{{- $_ := mergeOverwrite $metadata.labels .Values.metrics.labels }}
{{- if .Values.metrics.podMonitor }}
{{- $paths := dict "mirror" "/metrics" "node" "/v1/metrics" }}
{{- if include "shoal.indexRepository" . }}{{ $_ := set $paths "indexer" "/metrics" }}{{ end }}
{{- range $component, $path := $paths }}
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
{{- if .Values.metrics.dashboard }}
---
apiVersion: v1
kind: ConfigMap
{{- $dashboard := include "shoal.metadata" (list . "dashboard") | fromYaml }}
{{- $_ := mergeOverwrite $dashboard.labels (dict "grafana_dashboard" "1") .Values.metrics.labels }}
metadata: {{- toYaml $dashboard | nindent 2 }}
data:
  shoal.json: {{ .Files.Get "dashboard.json" | toJson }}
{{- end }}
