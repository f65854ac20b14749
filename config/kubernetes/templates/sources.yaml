{{- if and (eq .Values.state "present") (include "shoal.servesPods" .) }}
# Pods reach the mirror of their own node, so that nothing crosses the network twice, and no token crosses it at all.
apiVersion: v1
kind: Service
metadata: {{- include "shoal.metadata" (list . "sources") | nindent 2 }}
spec:
  internalTrafficPolicy: Local
  selector: {{- include "shoal.selector" (list . "mirror") | nindent 4 }}
  ports:
    - {name: http, port: 80, targetPort: sources}
{{- $host := printf "%s-sources.%s.svc" (include "shoal.name" .) .Release.Namespace }}
{{- with include "shoal.clientAddresses" (list . $host) | fromJson }}
{{- $addresses := . }}
{{- range append (($.Values.clients).namespaces | default list) $.Release.Namespace | uniq }}
---
# For a pod's `envFrom`, which reaches only a ConfigMap of its own namespace.
apiVersion: v1
kind: ConfigMap
metadata: {{- set (include "shoal.metadata" (list $ "sources") | fromYaml) "namespace" . | toYaml | nindent 2 }}
data:
  {{- with $addresses.hub }}
  HF_ENDPOINT: {{ quote . }}
  {{- end }}
  {{- with $addresses.index }}
  PIP_INDEX_URL: {{ quote . }}
  PIP_TRUSTED_HOST: {{ quote $host }}
  {{- end }}
  {{- with $addresses.uv }}
  UV_DEFAULT_INDEX: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
