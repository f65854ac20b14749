# The comment above each value is its description. Secrets that you name must be in the release's namespace.

# Shoal's image, which you have pushed from a release or with `make image`. It must be an unconverted image.
# Required, except with a chart from `make publish`, which knows its own.
image: ""
# The pull policy for that image.
imagePullPolicy: IfNotPresent
# Pull secrets for that image, written as in a pod.
imagePullSecrets: []

# Do not set this. `helm upgrade --reuse-values` brings the defaults of an earlier chart, which is seen from its absence.
defaultsVersion: 2

# "absent" makes every node retire, for tools that do not run Helm's pre-delete hook.
state: present

# Registries that the mirror serves, besides Docker Hub, the registry of `image` and `publicRegistries`.
registries: []
#  - name: registry.example.com:5000       # as in the names of images
#    url: http://registry.example.com:5000 # default: as the node's containerd reaches it
#    ca: |                                 # PEM, if the nodes' systems do not trust it; containerd does not get it
#    skipVerify: false                     # true: the mirror accepts any certificate
# Further registries to share, which need no settings.
publicRegistries: [gcr.io, ghcr.io, mcr.microsoft.com, nvcr.io, public.ecr.aws, quay.io, registry.k8s.io]
# true: also every other registry that has HTTPS and a public address. Read "Any registry" in docs/guides/mirror.md first.
anyRegistry: false

# true: BuildKit and Docker in pods may read the listed registries through the mirror of their node. See docs/guides/mirror.md.
podRegistries: false

# Model hubs, package indexes and file servers that pods reach through the mirror of their node. See docs/guides/models.md.
sources: []
#  - name: hub
#    kind: huggingface                     # or pypi, files
#    url: https://huggingface.co
#    ca: |                                 # PEM, if the nodes' systems do not trust it
#    skipVerify: false
#    offline: 30d                          # how old an answer may be while the source is down; default: none is given
#    weights: ["*.safetensors"]            # the weight files of a model's image: those of the first pattern that matches
#    lend:                                 # an account for all who reach a node's port 4004
#      secret: hub-token                   # a Secret in this namespace with the key `password`
#      username: ""
#      s3Region: ""
#      role: false                         # true, with s3Region and without secret: the AWS role of the mirror's pod
# Makes pip, hf and optionally uv use the first source of their kind without a flag.
clients:
  # On each node. Settings of your own there stay in force.
  nodes: false
  # These namespaces get the ConfigMaps shoal-sources for hf and shoal-pip, which a pod names. The chart's own always has them.
  namespaces: []
  # true: `nodes` configures uv too. It then ignores a private index that a requirements file or a project names.
  uv: false
# true: a node mounts a model that is named by a tag at once, on the word of the node that has read it, and checks it afterwards.
trustPeerSums: false
# Lets pods hand files to each other. See docs/guides/files.md.
handoff:
  # A Secret in this namespace with the key `token`. Empty: off.
  secret: ""
  # When all nodes delete such a file.
  lifetime: 24h
# Indexes the images that the cluster's workloads name, so that they start lazily. See docs/guides/indexer.md.
indexer:
  # Where it keeps the indexes, such as registry.example.com/platform/shoal-indexes. Empty: no indexer. Its readers see parts of all images.
  repository: ""
  # true: index private images even if that repository can be read without a login, or with the identity of a node.
  allowPublic: false
  # A pull Secret in this namespace that may push to that repository, and may pull the private images that the nodes' own identity cannot.
  secret: ""
  # One that may only read that repository, for the nodes. It is needed with `secret`, unless `allowPublic` is true.
  nodeSecret: ""
  # Repositories whose new tags are indexed before a workload names them.
  follow: []
  # Platforms besides those of the present nodes, such as linux/arm64 for a pool that is empty now.
  platforms: []
  # Smaller images, by their compressed size, are pulled as usual, and without an Event.
  minSize: 64Mi
  # Each day, delete the indexes that have been unused for this long, such as 30d. Empty: never.
  pruneAfter: ""
  # The most that each of its two containers writes to its node's disk.
  disk: 20Gi
  # Its place among the chart's nodes. Root on its node can read the key.
  nodeSelector: {}
  # The chart's own `tolerations` do not apply to it.
  tolerations: []
  # For each container.
  resources:
    requests: {cpu: 10m, memory: 64Mi}
    limits: {cpu: 1, memory: 2Gi}
# Public keys in PEM. An unconverted image starts lazily on every node if `nydusify index` has signed it with one of them.
indexKeys: []
# true: an unconverted image starts lazily from the second node on, on the word of the node that has indexed it, and is checked afterwards.
lazyPlainImages: false
# true: eStargz images start lazily, and one that claims another image's layer keeps that image from starting.
lazyEstargz: false

# Images, models and files to fetch before pods need them. See docs/guides/files.md.
preheat:
  # Each node fetches these when it joins the cluster.
  everyNode: []
  # A Job for each, at every installation and upgrade.
  jobs: []
  #  - name: registry.example.com/app:2    # or hf://ORG/MODEL, https://…
  #    nodes: all                          # or a number
  #    zone: ""
  #    platform: ""                        # default: that of the Job's node
  # A pull Secret in this namespace. A cloud's registry needs no Secret: kubelet's credential providers serve.
  pullSecret: ""
  # Variables for the preheat pods, such as HF_TOKEN.
  env: []
  # An account in this namespace, whose AWS role reads s3:// URLs. Empty: `default`.
  serviceAccountName: ""
  # For each preheat pod.
  resources:
    requests: {cpu: 5m, memory: 16Mi}

cache:
  # Where the chart makes shoal-mirror and shoal-nydusd on each node. Empty: /var/lib, and containerd's directory for nydusd.
  # After a change the caches start empty, and the old ones stay on the disk until you uninstall.
  directory: ""
  # The share of the file system that both caches leave free. At 20%, without minFree, they follow the thresholds of each node's kubelet.
  keepFree: 20%
  # Below this share, they also evict data of running containers.
  minFree: ""
  # The largest size of the mirror's cache. Empty: half of the file system, and at least 20GiB.
  mirrorQuota: ""
  # The largest size of nydusd's cache. Empty: no limit but keepFree.
  nydusdQuota: ""

containerd:
  # false: never edit containerd's files or restart it. The installer's log has the changes to make.
  # mirror.plainImages then has no effect, so send containerd's pulls to the mirror yourself.
  configure: true
  # containerd's socket. Empty: that of containerd.service, or else of the running containerd.
  socket: ""
  # true: replace another snapshotter, another product's proxy_plugins.nydus, or its image endpoint in kubelet. false: refuse such a node.
  takeOver: false

snapshotter:
  # false: only the mirror runs, and containerd pulls unconverted images through it.
  enabled: true
  # Make the snapshotter kubelet's image endpoint, so that it learns pull secrets and reports true sizes.
  kubeletEndpoint: true
  # Learn a changed pull secret without a pull. Every node may then read all Secrets of the cluster.
  watchSecrets: false
  # Report as Events how each large image was pulled, and reads that fail for good. Every node may then create Events in all namespaces.
  events: true
  # Merged into config.toml. Do not change ports or directories this way.
  config: {}
  # Merged into nydusd's template.
  nydusdConfig: {}

installer:
  # For the installer's pod on each node.
  resources:
    requests: {cpu: 5m, memory: 16Mi}

# The pods of `helm test` and `helm uninstall`.
hooks:
  # For each of them.
  resources:
    requests: {cpu: 5m, memory: 16Mi}

mirror:
  # Share ordinary images: containerd pulls from the listed registries through the mirror. Always on without the snapshotter.
  plainImages: true
  # Give the mirror containerd's own logins, and the client certificates and headers of hosts.toml. Every program of a node then reads with them.
  lendHosts: false
  # true: while a registry is down or limits its rate, a tag gets its last known image, which may be an old one.
  staleTags: false
  # The mirror takes this port and the next three on each node. If you move them, the names of models' images have the new port,
  # and `nydusctl swarm` needs --address.
  firstPort: 4001
  # A Secret whose cluster.key has 64 hex digits. Empty: the chart makes one.
  existingSecret: ""
  # The node label that names the zone, such as topology.kubernetes.io/zone.
  zoneLabel: ""
  # For the mirror's ServiceAccount, such as eks.amazonaws.com/role-arn for sources[].lend.role.
  serviceAccountAnnotations: {}
  # Merged into nydus-p2p.toml. Do not change ports or directories this way.
  config: {}
  # Variables for the mirror and the indexer, such as HTTPS_PROXY for sources. For registries, the mirror takes containerd's proxy.
  env: []
  # The CPU request is also the mirror's weight against busy pods, and every pull passes through the mirror.
  resources:
    requests: {cpu: 250m, memory: 128Mi}
  # An upgrade keeps the earlier default of 50m, because a full node would have to evict a pod for more. false: raise it.
  keepCpuRequest: true

# true: Shoal may reload systemd although running containers would lose their GPUs.
allowSystemdReload: false
# The key of a taint that the installer lifts when its node is ready, such as startup-taint.cluster-autoscaler.kubernetes.io/shoal.
startupTaint: ""
# The nodes that get Shoal, by default all with Linux. Lazy images run only on these.
nodeSelector: {}
# Narrows those nodes further.
affinity: {}
# To stay off nodes that are down, hooks and preheat Jobs tolerate only the NoExecute taints that you name by key.
tolerations:
  - operator: Exists
# This class keeps the mirror running under disk pressure, so that it can shrink its cache.
priorityClassName: system-node-critical
# A ResourceQuota for that class, without which GKE creates no pod.
priorityQuota: true
# Labels for all pods of the chart.
podLabels: {}
# Annotations for all pods of the chart.
podAnnotations: {}
# Nodes that an upgrade changes at a time.
maxUnavailable: 10%
# Seconds that `helm uninstall` and `helm test` wait for the nodes. Helm's own --timeout must be longer.
hookTimeout: 240

metrics:
  # Serve metrics on each node's address: the mirror's and its status page on port 4002, the snapshotter's on 9110.
  # Neither has a login. podMonitor implies it.
  enabled: false
  # A PodMonitor for the Prometheus operator.
  podMonitor: false
  # A PrometheusRule with Shoal's alerts.
  prometheusRule: false
  # Labels for these two and the dashboard, by which the operator selects them.
  labels: {}
  # A ConfigMap with the dashboard, labelled for the sidecar of Grafana's chart.
  dashboard: false
