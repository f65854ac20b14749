{{- $name := printf "%s-indexer" (include "shoal.name" .) }}
{{- if and (include "shoal.indexRepository" .) (eq .Values.state "present") }}
{{- if not .Values.snapshotter.enabled }}{{ fail "the indexer needs the snapshotter: unset indexer.repository, or set snapshotter.enabled" }}{{ end }}
{{- if .Values.snapshotter.watchSecrets }}
{{- fail "with snapshotter.watchSecrets, every node could read the indexer's key: turn that off, or unset indexer.repository" }}
{{- end }}
{{- $values := .Values.indexer }}
{{- $directory := include "shoal.mirrorDirectory" . }}
{{- /* `helm upgrade --reuse-values` has only the defaults of the earlier chart. */}}
{{- $disk := $values.disk | default "20Gi" | trimSuffix "B" }}
{{- $resources := $values.resources | default (fromYaml "{requests: {cpu: 10m, memory: 64Mi}, limits: {cpu: 1, memory: 2Gi}}") }}
{{- $registries := dict }}
{{- range $host, $registry := include "shoal.registries" . | fromYaml }}
  {{- $entry := pick $registry "url" "skipVerify" }}
  {{- if $registry.ca }}{{ $_ := set $entry "caFile" "/etc/shoal/registry-ca.crt" }}{{ end }}
  {{- $_ := set $registries $host $entry }}
{{- end }}
{{- $config := dict "name" $name "repository" $values.repository "registries" $registries "disk" $disk }}
{{- $_ := set $config "minSize" (dig "minSize" "64Mi" $values) }}
{{- with $values.pruneAfter }}{{ $_ := set $config "pruneAfter" . }}{{ end }}
{{- $_ := set $config "allowPublic" ($values.allowPublic | default false) }}
{{- $_ := set $config "follow" ($values.follow | default list) }}
{{- $_ := set $config "platforms" ($values.platforms | default list) }}
{{- $_ := set $config "account" "/etc/shoal-account/config.json" }}
{{- $_ := set $config "mirrorDir" (print $directory "/data") }}
{{- $_ := set $config "sockets" "/run/shoal" }}
{{- $_ := set $config "workDir" "/var/tmp/signer" }}
{{- $_ := set $config "metricsPort" 9111 }}
{{- $checksum := print (toJson $config) (include "shoal.authorities" .) | sha256sum }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "shoal.metadata" (list . "indexer") | nindent 2 }}
---
# The indexer fills these, and pipelines the last one. No manifest has their fields, so no later apply removes them.
apiVersion: v1
kind: Secret
metadata: {{- include "shoal.metadata" (list . "indexer-key") | nindent 2 }}
{{- range list "indexer-public" "indexer-records" "indexer-requests" }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "shoal.metadata" (list $ .) | nindent 2 }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "shoal.metadata" (list . "indexer") | nindent 2 }}
data:
  indexer.json: | {{- toPrettyJson $config | nindent 4 }}
  registry-ca.crt: {{ include "shoal.authorities" . | toJson }}
---
# For `nydusify indexer request`. The operator binds it to the accounts of pipelines.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "shoal.metadata" (list . "indexer-requester") | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-requests], verbs: [get, patch]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "shoal.metadata" (list . "indexer") | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "shoal.selector" (list . "indexer") | nindent 6 }}
  template:
    metadata:
      labels: {{ include "shoal.podLabels" (list . "indexer") }}
      {{- $annotations := dict "checksum/config" $checksum "kubectl.kubernetes.io/default-container" "signer" }}
      {{- /* Otherwise its temporary files would keep the autoscaler from removing the node. */}}
      {{- $_ := set $annotations "cluster-autoscaler.kubernetes.io/safe-to-evict" "true" }}
      annotations: {{ include "shoal.podAnnotations" (list . $annotations) }}
    spec:
      {{- /* It needs the mirror of its node. */}}
      {{- $placement := pick (include "shoal.placement" . | fromYaml) "enableServiceLinks" "imagePullSecrets" "nodeSelector" "affinity" }}
      {{- range $label, $value := $values.nodeSelector }}
        {{- if ne (toString (dig $label $value $placement.nodeSelector)) (toString $value) }}
          {{- fail (printf "indexer.nodeSelector and nodeSelector differ in %s: the indexer needs a node with a mirror" $label) }}
        {{- end }}
        {{- $_ := set $placement.nodeSelector $label $value }}
      {{- end }}
      {{- set $placement "tolerations" ($values.tolerations | default list) | toYaml | nindent 6 }}
      # As containerd finds the registries.
      dnsPolicy: Default
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: false
      securityContext: {fsGroup: 65532}
      terminationGracePeriodSeconds: 2
      containers:
        - name: signer
          {{- include "shoal.image" . | nindent 10 }}
          {{- include "shoal.unprivileged" . | nindent 10 }}
          command: [nydusify, indexer, signer]
          env:
            # The node's CAs, and the image's.
            - {name: SSL_CERT_FILE, value: {{ $directory }}/node-ca.crt}
            - {name: SSL_CERT_DIR, value: /etc/ssl/certs}
            - {name: SHOAL_KUBELET_FILE, value: {{ $directory }}/node-kubelet.json}
            {{- range .Values.mirror.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: metrics, containerPort: 9111}
          readinessProbe:
            httpGet: {port: metrics, path: /metrics}
            timeoutSeconds: 5
          resources: {{ toJson $resources }}
          volumeMounts:
            - {name: config, mountPath: /etc/shoal, readOnly: true}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            - {name: mirror, mountPath: {{ $directory }}, readOnly: true}
            - {name: sockets, mountPath: /run/shoal}
            - {name: signer, mountPath: /var/tmp}
            {{- if $values.secret }}
            - {name: account, mountPath: /etc/shoal-account, readOnly: true}
            {{- end }}
        # Parses the tenants' layers, which the signer sends to it. It has no key, account or token.
        - name: parser
          {{- include "shoal.image" . | nindent 10 }}
          {{- include "shoal.unprivileged" . | nindent 10 }}
          command: [nydusify, indexer, parser, --sockets=/run/shoal, --work-dir=/var/tmp]
          resources: {{ toJson $resources }}
          volumeMounts:
            - {name: sockets, mountPath: /run/shoal, readOnly: true}
            - {name: parser, mountPath: /var/tmp}
      volumes:
        - {name: config, configMap: {name: {{ $name }}}}
        - {name: mirror, hostPath: {path: {{ $directory }}, type: Directory}}
        - {name: sockets, emptyDir: {medium: Memory}}
        - {name: signer, emptyDir: {sizeLimit: {{ $disk }}}}
        - {name: parser, emptyDir: {sizeLimit: {{ $disk }}}}
        {{- with $values.secret }}
        - {name: account, secret: {secretName: {{ quote . }}, defaultMode: 288, items: [{key: .dockerconfigjson, path: config.json}]}}
        {{- end }}
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
{{- else if and (eq .Values.state "present") (not .Values.snapshotter.watchSecrets) (lookup "v1" "Secret" .Release.Namespace (print $name "-key")) }}
# With its key, an indexer that is turned on again finds its indexes.
apiVersion: v1
kind: Secret
metadata: {{- include "shoal.metadata" (list . "indexer-key") | nindent 2 }}
{{- end }}
