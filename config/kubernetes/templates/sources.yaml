{{- if and (eq .Values.state "present") (include "shoal.servesPods" .) }}
# Pods reach the mirror of their own node, so that nothing crosses the network twice, and no token crosses it at all.
apiVersion: v1
kind: Service
metadata: {{- include "shoal.metadata" (list . "sources") | nindent 2 }}
spec:
  internalTrafficPolicy: Local
  # While the mirror's pod is replaced, the node answers on its port. Any pod of the chart has the node's address.
  selector: {{- omit (include "shoal.selector" (list . "mirror") | fromYaml) "app.kubernetes.io/component" | toYaml | nindent 4 }}
  publishNotReadyAddresses: true
  ports:
    - {name: http, port: 80, targetPort: {{ include "shoal.port" (list . 3) }}}
{{- $host := printf "%s-sources.%s.svc" (include "shoal.name" .) .Release.Namespace }}
{{- with include "shoal.clientAddresses" (list . $host) | fromJson }}
{{- $addresses := . }}
{{- range $namespace := append (($.Values.clients).namespaces | default list) $.Release.Namespace | uniq }}
---
# For a pod's `envFrom`, which reaches only a ConfigMap of its own namespace. It may be empty, and pods still need it to start.
# It has nothing for pip and uv, whose variables would replace the private index of an image or a project.
apiVersion: v1
kind: ConfigMap
metadata: {{- set (include "shoal.metadata" (list $ "sources") | fromYaml) "namespace" $namespace | toYaml | nindent 2 }}
{{- with $addresses.hub }}
data:
  HF_ENDPOINT: {{ quote . }}
{{- end }}
{{- with $addresses.index }}
---
# For the first folder of XDG_CONFIG_DIRS, which all other settings of pip override. uv has no such place.
apiVersion: v1
kind: ConfigMap
metadata: {{- set (include "shoal.metadata" (list $ "pip") | fromYaml) "namespace" $namespace | toYaml | nindent 2 }}
data:
  pip.conf: {{ printf "[global]\nindex-url = %s\ntrusted-host = %s\n" . $host | quote }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
