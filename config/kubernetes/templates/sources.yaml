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
{{- end }}
