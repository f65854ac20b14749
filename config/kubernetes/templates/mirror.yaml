{{- if eq .Values.state "present" }}
{{- $name := printf "%s-mirror" (include "shoal.name" .) }}
{{- $directory := include "shoal.mirrorDirectory" . }}
{{- $config := include "shoal.mirrorJson" . }}
{{- $checksum := print $config (include "shoal.authorities" .) (include "shoal.sourceAuthorities" .) | sha256sum }}
{{- $annotations := dict "checksum/config" $checksum "kubectl.kubernetes.io/default-container" "mirror" }}
{{- $secret := .Values.mirror.existingSecret | default $name }}
{{- $makesKey := include "shoal.podsMakeKey" . }}
{{- if $makesKey }}
{{- $secret = printf "%s-mirror-key" (include "shoal.name" .) }}
# The first mirror's pod puts the key here. No manifest ever has that field, so no later apply removes it.
apiVersion: v1
kind: Secret
metadata: {{- include "shoal.metadata" (list . "mirror-key") | nindent 2 }}
---
{{- /* Argo CD tells Helm the cluster's kinds. A plain `helm template` knows none, and kubectl would empty this Secret. */}}
{{- if .Capabilities.APIVersions.Has "apps/v1/DaemonSet" }}
# An earlier installation may have its key here. Argo CD neither applies nor prunes an object that it is told to skip.
apiVersion: v1
kind: Secret
metadata:
  {{- include "shoal.metadata" (list . "mirror") | nindent 2 }}
  annotations: {argocd.argoproj.io/hook: Skip}
---
{{- end }}
{{- else if not .Values.mirror.existingSecret }}
{{- /* Helm may be taking over from a rendered chart. */}}
{{- $first := lookup "v1" "Secret" .Release.Namespace (print $name "-key") | dig "data" "cluster.key" (randBytes 32 | sha256sum | b64enc) }}
{{- $key := lookup "v1" "Secret" .Release.Namespace $name | dig "data" "cluster.key" $first }}
{{- $_ := set $annotations "checksum/key" (sha256sum $key) }}
apiVersion: v1
kind: Secret
metadata: {{- include "shoal.metadata" (list . "mirror") | nindent 2 }}
data:
  cluster.key: {{ $key }}
---
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "shoal.metadata" (list . "mirror") | nindent 2 }}
data:
  mirror.json: | {{- $config | nindent 4 }}
  registry-ca.crt: {{ include "shoal.authorities" . | toJson }}
  source-ca.crt: {{ include "shoal.sourceAuthorities" . | toJson }}
---
# The mirrors find each other by this name.
apiVersion: v1
kind: Service
metadata: {{- include "shoal.metadata" (list . "mirror") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "shoal.selector" (list . "mirror") | nindent 4 }}
  ports:
    - {name: peers, port: 4011}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "shoal.metadata" (list . "mirror") | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "shoal.selector" (list . "mirror") | nindent 6 }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: {{ toJson .Values.maxUnavailable }}}
  template:
    metadata:
      labels: {{ include "shoal.podLabels" (list . "mirror") }}
      annotations: {{ include "shoal.podAnnotations" (list . $annotations) }}
    spec:
      {{- include "shoal.placement" . | nindent 6 }}
      dnsPolicy: ClusterFirstWithHostNet
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: false
      securityContext: {fsGroup: 65532}
      initContainers:
        - name: configure
          {{- include "shoal.image" . | nindent 10 }}
          {{- include "shoal.unprivileged" . | nindent 10 }}
          command: [shoal-node, pod, mirror, --output=/run/shoal/nydus-p2p.toml]
          {{- with .Values.mirror.zoneLabel }}
          args: [--zone-label={{ . }}]
          {{- end }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_ADDRESS, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            {{- if $makesKey }}
            - {name: SHOAL_MAKE_KEY, value: {{ $name }}}
            {{- end }}
          resources: {{ include "shoal.mirrorResources" . }}
          volumeMounts:
            - {name: config, mountPath: /etc/shoal, readOnly: true}
            - {name: run, mountPath: /run/shoal}
            - {name: cache, mountPath: {{ $directory }}, readOnly: true}
            {{- if $makesKey }}
            - {name: key, mountPath: /etc/shoal-key, readOnly: true}
            {{- end }}
            {{- if or $makesKey .Values.mirror.zoneLabel }}
            - {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            {{- end }}
      containers:
        - name: mirror
          {{- include "shoal.image" . | nindent 10 }}
          {{- include "shoal.unprivileged" . | nindent 10 }}
          command: [nydus-p2p, --config=/run/shoal/nydus-p2p.toml]
          env:
            # The node's CAs, and the image's.
            - {name: SSL_CERT_FILE, value: {{ $directory }}/node-ca.crt}
            - {name: SSL_CERT_DIR, value: /etc/ssl/certs}
            - {name: NYDUS_P2P_FALLBACK_RESOLV_CONF, value: {{ $directory }}/node-resolv.conf}
            - {name: SHOAL_KUBELET_FILE, value: {{ $directory }}/node-kubelet.json}
            {{- $expected := list (ternary "snapshotter" "" .Values.snapshotter.enabled) (empty (include "shoal.indexRepository" .) | ternary "" "indexer") }}
            - {name: NYDUS_P2P_EXPECTS, value: {{ compact $expected | join "," | default "none" | quote }}}
            {{- range .Values.mirror.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: peers, containerPort: 4011}
            - {name: gossip, containerPort: 4012}
            {{- if include "shoal.servesPods" . }}
            - {name: sources, containerPort: {{ include "shoal.port" (list . 3) }}}
            {{- end }}
            {{- if include "shoal.metrics" . }}
            - {name: metrics, containerPort: {{ include "shoal.port" (list . 1) }}}
            {{- end }}
          # A large cache takes a while to open.
          startupProbe:
            httpGet: {host: 127.0.0.1, port: {{ include "shoal.port" (list . 2) }}, path: /healthy}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: {{ include "shoal.port" (list . 2) }}, path: /healthy}
            timeoutSeconds: 5
          # Pulls wait for a mirror that hangs, and pass one by that has ended. A hung one would ignore SIGTERM.
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: {{ include "shoal.port" (list . 2) }}, path: "/healthy?alive"}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 2
          resources: {{ include "shoal.mirrorResources" . }}
          volumeMounts:
            - {name: config, mountPath: /etc/shoal, readOnly: true}
            - {name: key, mountPath: /etc/shoal-key, readOnly: true}
            - {name: run, mountPath: /run/shoal, readOnly: true}
            # Where `kubectl exec … nydusctl` looks for the configuration.
            - {name: run, mountPath: /etc/nydus, readOnly: true}
            - {name: cache, mountPath: {{ $directory }}}
            {{- range $index, $source := .Values.sources }}{{ if dig "lend" "secret" "" $source }}
            - {name: account-{{ $index }}, mountPath: /etc/shoal-accounts/{{ $index }}, readOnly: true}
            {{- end }}{{ end }}
            {{- if include "shoal.handoffSecret" . }}
            - {name: handoff, mountPath: /etc/shoal-handoff, readOnly: true}
            {{- end }}
      volumes:
        {{- with include "shoal.handoffSecret" . }}
        # Without its Secret only the handoffs fail, and the mirror still starts.
        - {name: handoff, secret: {secretName: {{ quote . }}, defaultMode: 288, optional: true}}
        {{- end }}
        - {name: config, configMap: {name: {{ $name }}}}
        # Mode 0440: the mirror refuses a key that everybody can read.
        - {name: key, secret: {secretName: {{ quote $secret }}, defaultMode: 288}}
        - {name: run, emptyDir: {medium: Memory}}
        - {name: cache, hostPath: {path: {{ $directory }}, type: DirectoryOrCreate}}
        {{- range $index, $source := .Values.sources }}{{ with dig "lend" "secret" "" $source }}
        - {name: account-{{ $index }}, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}{{ end }}
        {{- if or $makesKey .Values.mirror.zoneLabel }}
        # For the init container only: the mirror itself has no access to the API.
        - name: account
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
        {{- end }}
{{- end }}
