{{- $name := printf "%s-node" (include "shoal.name" .) }}
{{- $config := include "shoal.nodeConfig" . | fromYaml | toPrettyJson }}
{{- $hasIndexer := and (include "shoal.indexRepository" .) (eq .Values.state "present") }}
{{- $indexAccount := and $hasIndexer .Values.indexer.nodeSecret }}
{{- if and $hasIndexer .Values.indexer.secret (not $indexAccount) }}
  {{- /* Nodes that have the indexer's account from an earlier release keep it. */}}
  {{- range lookup "apps/v1" "DaemonSet" .Release.Namespace $name | dig "spec" "template" "spec" "volumes" list }}
    {{- if eq (dig "secret" "secretName" "" .) $.Values.indexer.secret }}{{ $indexAccount = $.Values.indexer.secret }}{{ end }}
  {{- end }}
  {{- if not (or $indexAccount .Values.indexer.allowPublic) }}
    {{- fail "the nodes need an account of their own for the index repository, since root on a node can read it: set indexer.nodeSecret to a pull Secret that may only read that repository" }}
  {{- end }}
{{- end }}
{{- if .Release.IsInstall }}
{{- range (lookup "apps/v1" "DaemonSet" "" "").items }}
  {{- $labels := .metadata.labels | default dict }}
  {{- $release := get $labels "app.kubernetes.io/instance" }}
  {{- if and (eq (get $labels "app.kubernetes.io/name") "shoal") (or (ne $release $.Release.Name) (ne .metadata.namespace $.Release.Namespace)) }}
    {{- fail (printf "a cluster can have one release of Shoal: upgrade %s in namespace %s, or uninstall it first" $release .metadata.namespace) }}
  {{- end }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "shoal.metadata" (list . "node") | nindent 2 }}
data:
  node.json: | {{- $config | nindent 4 }}
---
# Puts the snapshotter and nydusd on the node as services. In a pod they would take the files of all containers with them.
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "shoal.metadata" (list . "node") | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "shoal.selector" (list . "node") | nindent 6 }}
  # The installer restarts kubelet, which calls every running pod ready until it has set up the probes.
  minReadySeconds: 10
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: {{ toJson .Values.maxUnavailable }}}
  template:
    metadata:
      labels: {{ include "shoal.podLabels" (list . "node") }}
      annotations: {{ include "shoal.podAnnotations" (list . (dict "checksum/config" (sha256sum $config))) }}
    spec:
      {{- include "shoal.placement" . | nindent 6 }}
      hostPID: true
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: {{ or .Values.startupTaint (include "shoal.watchSecrets" .) (include "shoal.events" .) | empty | not }}
      containers:
        - name: installer
          {{- include "shoal.image" . | nindent 10 }}
          command: [shoal-node, pod, installer]
          env:
            - {name: SHOAL_STATE, value: {{ .Values.state }}}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NYDUSCTL_MOUNT_NAMESPACE, value: /proc/1/ns/mnt}
            - {name: NYDUSCTL_MIRROR_DIR, value: {{ include "shoal.mirrorDirectory" . }}/data}
          {{- if and .Values.snapshotter.enabled (include "shoal.metrics" .) }}
          # The snapshotter's, on the node's network.
          ports:
            - {name: metrics, containerPort: 9110}
          {{- end }}
          securityContext: {privileged: true, runAsUser: 0}
          readinessProbe:
            exec: {command: [shoal-node, pod, ready]}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{ toJson .Values.installer.resources }}
          volumeMounts:
            - {name: config, mountPath: /etc/shoal, readOnly: true}
            - {name: run, mountPath: /run/shoal}
            {{- if $hasIndexer }}
            - {name: index-key, mountPath: /etc/shoal-indexer, readOnly: true}
            {{- end }}
            {{- if $indexAccount }}
            - {name: index-account, mountPath: /etc/shoal-indexer-account, readOnly: true}
            {{- end }}
      volumes:
        {{- if $hasIndexer }}
        # A node is set up without these too.
        - {name: index-key, configMap: {name: {{ include "shoal.name" . }}-indexer-public, optional: true}}
        {{- end }}
        {{- with $indexAccount }}
        - {name: index-account, secret: {secretName: {{ quote . }}, optional: true, defaultMode: 256, items: [{key: .dockerconfigjson, path: config.json}]}}
        {{- end }}
        - {name: config, configMap: {name: {{ $name }}}}
        - {name: run, emptyDir: {medium: Memory}}
