{{/* The configuration of the programs, as YAML. `shoal-node pod` turns it into their files. */}}

{{/* The mirror's registries by name. An entry of `registries` replaces an implied one. */}}
{{- define "shoal.registries" }}
{{- $all := dict "docker.io" (dict "url" "https://registry-1.docker.io") }}
{{- $hub := list "docker.io" "index.docker.io" "registry-1.docker.io" "registry.hub.docker.com" }}
{{- $implied := .Values.publicRegistries | default list }}
{{- range list (include "shoal.imageName" .) (include "shoal.indexRepository" .) }}
  {{- with regexFind "^[^/]*[.:][^/]*/" . }}{{ $implied = append $implied (trimSuffix "/" . | lower) }}{{ end }}
{{- end }}
{{- range $implied }}
  {{- if not (has . $hub) }}{{ $_ := set $all . (dict "url" (printf "https://%s" .)) }}{{ end }}
{{- end }}
{{- range .Values.registries }}
  {{- $name := ternary "docker.io" .name (has .name $hub) }}
  {{- $url := ternary "registry-1.docker.io" .name (has .name $hub) | printf "https://%s" }}
  {{- $_ := set $all $name (merge (dict "hasUrl" (not (empty .url))) . (dict "url" $url)) }}
{{- end }}
{{- toYaml $all }}
{{- end }}

{{- define "shoal.authorities" }}
{{- range .Values.registries }}{{ with .ca }}{{ trim . }}{{ "\n" }}{{ end }}{{ end }}
{{- end }}

{{- define "shoal.sourceAuthorities" }}
{{- range .Values.sources }}{{ with .ca }}{{ trim . }}{{ "\n" }}{{ end }}{{ end }}
{{- end }}

{{- define "shoal.handoffSecret" }}{{ (.Values.handoff).secret | default "" }}{{ end }}

{{- define "shoal.servesPods" }}{{ if or .Values.sources .Values.podRegistries (include "shoal.handoffSecret" .) }}true{{ end }}{{ end }}

{{/* Takes a list: the root, and the mirror's host. The URLs of the first package index and the first hub, where there is one. */}}
{{- define "shoal.clientAddresses" }}
{{- $addresses := dict }}
{{- $host := last . }}
{{- range reverse ((first .).Values.sources | default list) }}
  {{- if eq .kind "pypi" }}{{ $_ := set $addresses "index" (printf "http://%s/pypi/%s/simple/" $host .name) }}{{ end }}
  {{- if eq .kind "huggingface" }}{{ $_ := set $addresses "hub" (printf "http://%s/hf/%s" $host .name) }}{{ end }}
{{- end }}
{{- toJson $addresses }}
{{- end }}

{{- define "shoal.mirrorConfig" -}}
data_dir: {{ include "shoal.mirrorDirectory" . }}/data
{{- if not (has (toString .Values.cache.mirrorQuota) (list "" "<nil>")) }}
quota: {{ toJson .Values.cache.mirrorQuota }}
{{- end }}
keep_free: {{ quote .Values.cache.keepFree }}
{{- with .Values.cache.minFree }}
min_free: {{ quote . }}
{{- end }}
metrics_listen: {{ include "shoal.metrics" . | empty | ternary "127.0.0.1" "0.0.0.0" }}:{{ include "shoal.port" (list . 1) }}
listen: 127.0.0.1:{{ include "shoal.port" (list . 0) }}
health_listen: 127.0.0.1:{{ include "shoal.port" (list . 2) }}
stale_tags: {{ and .Values.mirror.staleTags (not (include "shoal.resetsStaleTags" .)) | empty | not }}
{{- if .Values.trustPeerSums }}
trust_peer_sums: true
{{- end }}
swarm:
  cluster_key_file: /etc/shoal-key/cluster.key
  seeds: [{{ include "shoal.name" . }}-mirror.{{ .Release.Namespace }}.svc]
registry:
{{- range $name, $registry := include "shoal.registries" . | fromYaml }}
  - name: {{ quote $name }}
    {{- if $registry.hasUrl }}
    url: {{ quote $registry.url }}
    {{- end }}
    skip_verify: {{ $registry.skipVerify | default false }}
    ca_files: [{{ if $registry.ca }}/etc/shoal/registry-ca.crt{{ end }}]
{{- end }}
{{- if .Values.anyRegistry }}
  - name: "*"
{{- end }}
{{- if include "shoal.servesPods" . }}
pod_listen: 0.0.0.0:{{ include "shoal.port" (list . 3) }}
{{- end }}
{{- if .Values.podRegistries }}
pod_registries: true
{{- end }}
{{- if include "shoal.handoffSecret" . }}
handoff:
  token_file: /etc/shoal-handoff/token
  lifetime: {{ .Values.handoff.lifetime | default "24h" | quote }}
{{- end }}
{{- with .Values.sources }}
# kubelet has a credential for each image, and none for the mirror's address.
relay_challenges: true
source:
{{- range $index, $source := . }}
  - name: {{ quote .name }}
    kind: {{ .kind }}
    url: {{ quote .url }}
    skip_verify: {{ .skipVerify | default false }}
    ca_files: [{{ if .ca }}/etc/shoal/source-ca.crt{{ end }}]
    {{- with .weights }}
    weights: {{ toJson . }}
    {{- end }}
    {{- with .offline }}
    offline: {{ quote . }}
    {{- end }}
    {{- with .lend }}
    lend:
      pods: true
      {{- if .role }}
      role: true
      {{- else }}
      password_file: /etc/shoal-accounts/{{ $index }}/password
      {{- end }}
      {{- with .username }}
      username: {{ quote . }}
      {{- end }}
      {{- with .s3Region }}
      s3_region: {{ quote . }}
      {{- end }}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* The same with `mirror.config`, as JSON. Two listeners on one address are refused here, where no hook has to run. */}}
{{- define "shoal.mirrorJson" }}
{{- $config := mergeOverwrite (include "shoal.mirrorConfig" . | fromYaml) .Values.mirror.config }}
{{- $listeners := pick $config "listen" "health_listen" "metrics_listen" "pod_listen" }}
{{- $_ := set $listeners "swarm.listen" (($config.swarm).listen | default "0.0.0.0:4011") }}
{{- $_ := set $listeners "swarm.gossip_listen" (($config.swarm).gossip_listen | default "0.0.0.0:4012") }}
{{- range $key, $address := $listeners }}
  {{- $port := regexFind ":[1-9][0-9]*$" (toString $address) }}
  {{- range $other, $taken := omit $listeners $key }}
    {{- if and $port (has (toString $taken) (list (toString $address) (print "0.0.0.0" $port) (print "[::]" $port))) }}
      {{- fail (printf "the mirror's %s and %s both have the port %s: change mirror.firstPort or mirror.config" $key $other (trimPrefix ":" $port)) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- toPrettyJson $config }}
{{- end }}

{{- define "shoal.snapshotterConfig" -}}
version: 1
daemon: {nydusd_config: /etc/nydus/config.json}
log: {log_to_stdout: true}
system: {enable: true}
mirror:
  data_dir: {{ printf "%s/data" (include "shoal.mirrorDirectory" .) | quote }}
  {{- if .Values.mirror.lendHosts }}
  lend_hosts: true
  {{- end }}
{{- if or .Values.indexKeys (include "shoal.indexRepository" .) }}
image:
  {{- if .Values.indexKeys }}
  index_keys: [index-keys.pem]
  {{- end }}
  {{- with include "shoal.indexRepository" . }}
  index_repository: {{ quote . }}
  index_repository_auth: /var/lib/shoal-chart/index-auth.json
  index_repository_key: /var/lib/shoal-chart/index.pub
  {{- end }}
{{- end }}
experimental:
  enable_stargz: {{ .Values.lazyEstargz | default false }}
  {{- if .Values.lazyPlainImages }}
  enable_cluster_index: true
  {{- end }}
{{- if include "shoal.metrics" . }}
metrics: {address: ":9110"}
{{- end }}
{{- with .Values.cache.directory }}
cache_manager: {cache_dir: {{ printf "%s/shoal-nydusd" . | clean | quote }}}
{{- end }}
remote:
  auth:
    enable_cri_keychain: {{ .Values.snapshotter.kubeletEndpoint }}
    {{- with .Values.containerd.socket }}
    image_service_address: {{ quote . }}
    {{- end }}
    {{- if include "shoal.watchSecrets" . }}
    enable_kubeconfig_keychain: true
    {{- end }}
    {{- if or (include "shoal.watchSecrets" .) (include "shoal.events" .) }}
    kubeconfig_path: /var/lib/shoal-chart/kubeconfig
    {{- end }}
kubernetes:
  events: {{ include "shoal.events" . | empty | not }}
  min_size: {{ dig "minSize" "64Mi" (.Values.indexer | default dict) | toJson | trimAll "\"" | quote }}
{{- end }}

{{- define "shoal.nydusdConfig" -}}
device:
  backend:
    type: registry
    config:
      scheme: https
      mirrors: [{host: "http://127.0.0.1:{{ include "shoal.port" (list . 0) }}", ping_url: "http://127.0.0.1:{{ include "shoal.port" (list . 2) }}/healthy"}]
      {{- if include "shoal.authorities" . }}
      ca_cert_files: [/etc/nydus/registry-ca.crt]
      {{- end }}
  cache:
    type: blobcache
    config:
      keep_free: {{ quote .Values.cache.keepFree }}
      {{- with .Values.cache.minFree }}
      min_free: {{ quote . }}
      {{- end }}
      {{- if ne (toString .Values.cache.nydusdQuota) "" }}
      quota: {{ toJson .Values.cache.nydusdQuota }}
      {{- end }}
enable_xattr: true
complete_after: 300
fs_prefetch: {enable: true, threads_count: 10, merging_size: 131072, prefetch_all: false}
{{- end }}

{{/* The installer's settings. */}}
{{- define "shoal.nodeConfig" -}}
{{- $registries := include "shoal.registries" . | fromYaml -}}
containerd:
  configure: {{ .Values.containerd.configure }}
  socket: {{ .Values.containerd.socket | default nil | toJson }}
  takeOver: {{ .Values.containerd.takeOver | default false }}
taint: {{ .Values.startupTaint | default nil | toJson }}
allowsSystemdReload: {{ .Values.allowSystemdReload | default false }}
mirrorDirectory: {{ include "shoal.mirrorDirectory" . }}
{{- $pulls := dict }}
{{- if include "shoal.sharesPulls" . }}
  {{- /* Without a URL, containerd reaches the registry as it did before, also one on localhost without TLS. */}}
  {{- range $name, $registry := $registries }}{{ $_ := set $pulls $name (empty $registry.hasUrl | ternary "" $registry.url) }}{{ end }}
{{- end }}
firstPort: {{ include "shoal.port" (list . 0) }}
lendsHosts: {{ .Values.mirror.lendHosts | default false }}
{{- if (.Values.clients).nodes }}
{{- $addresses := include "shoal.clientAddresses" (list . (print "127.0.0.1:" (include "shoal.port" (list . 0)))) | fromJson }}
{{- if not $addresses }}{{ fail "clients.nodes needs an entry of the kind pypi or huggingface in `sources`" }}{{ end }}
{{- if and $addresses.index .Values.clients.uv }}{{ $_ := set $addresses "uv" $addresses.index }}{{ end }}
clients: {{ toJson $addresses }}
{{- end }}
mirroredPulls: {{ toJson $pulls }}
mirrorsAllPulls: {{ and .Values.anyRegistry $pulls | empty | not }}
{{- if .Values.snapshotter.enabled }}
snapshotter:
  kubelet: {{ .Values.snapshotter.kubeletEndpoint }}
  apiAccess: {{ or (include "shoal.watchSecrets" .) (include "shoal.events" .) | empty | not }}
  {{- with include "shoal.indexRepository" . }}
  indexRepository: {{ quote . }}
  {{- end }}
  {{- with .Values.cache.directory }}
  cacheDirectory: {{ printf "%s/shoal-nydusd" . | clean }}
  {{- end }}
  files:
    config.toml: {{ mergeOverwrite (include "shoal.snapshotterConfig" . | fromYaml) .Values.snapshotter.config | toJson }}
    config.json: {{ mergeOverwrite (include "shoal.nydusdConfig" . | fromYaml) .Values.snapshotter.nydusdConfig | toJson }}
    registry-ca.crt: {{ include "shoal.authorities" . | toJson }}
    {{- with .Values.indexKeys }}
    index-keys.pem: {{ join "\n" . | toJson }}
    {{- end }}
    # Only what `nydusctl cache` and `shoal-node doctor` need to know of the mirror's pod.
    nydus-p2p.toml:
      data_dir: {{ include "shoal.mirrorDirectory" . }}/data
      metrics_listen: 127.0.0.1:{{ include "shoal.port" (list . 1) }}
      registry:
      {{- range $name, $registry := $registries }}
        - {name: {{ quote $name }}, url: {{ quote $registry.url }}}
      {{- end }}
{{- end }}
{{- end }}
