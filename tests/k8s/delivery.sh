# The scenes of run.sh for other ways to apply the chart, and for clusters with rules.

rendered() { helm template shoal "${CHART:-config/kubernetes}" -n shoal --set "image=$registry/shoal:1,maxUnavailable=100%" "$@"; }
namespace() { kubectl create namespace shoal --dry-run=client -o yaml | kubectl apply -f -; }
# outlasts_hook: the Job runs, deletes itself, and leaves the rest.
outlasts_hook() {
  await lacks shoal-uninstall kubectl -n shoal get jobs -o name
  rolled_out; await is_one_cluster
  on_all 'test ! -e /etc/systemd/system/shoal-retire.service; systemctl is-active --quiet nydus-snapshotter'
}

key_in() { kubectl -n shoal get secret "$1" -o 'jsonpath={.data.cluster\.key}' | base64 -d | grep -xE '[0-9a-f]{64}'; }
mirrors() { kubectl -n shoal get pods -l app.kubernetes.io/component=mirror -o name; }
chart_objects() {
  kubectl -n shoal get secrets,configmaps,services,serviceaccounts,roles,rolebindings,resourcequotas,daemonsets,jobs -l app.kubernetes.io/name=shoal -o name
}
removed_by_kubectl() { page guides/gitops kubectl 2 >/dev/null; await lacks . chart_objects; cleaned; }

# Twice with its hooks, and once on the server's side.
scene_rendered() {
  local key before right
  uninstalled; namespace
  rendered | kubectl apply -f - >/dev/null; outlasts_hook
  key=$(key_in shoal-mirror-key); before=$(mirrors)
  rendered | kubectl apply -f - >/dev/null; outlasts_hook
  rendered --no-hooks | kubectl apply --server-side --force-conflicts -f - >/dev/null; rolled_out
  same "$before" "$(mirrors)"
  kubectl -n shoal delete pod -l app.kubernetes.io/component=mirror --field-selector spec.nodeName=n1
  rolled_out; await is_one_cluster
  same "$key" "$(key_in shoal-mirror-key)"
  says "cluster.key: $(printf %s "$key" | base64 -w0)" rendered --dry-run=server --take-ownership
  for right in create:secrets list:secrets get:secret/other delete:secret/shoal-mirror-key; do
    fails '^no$' kubectl -n shoal auth can-i "${right%:*}" "${right#*:}" --as system:serviceaccount:shoal:shoal-mirror
  done
  # On nodes that are set up, all pods find the empty Secret at the same moment.
  kubectl -n shoal delete secret/shoal-mirror-key daemonset/shoal-mirror --cascade=foreground
  rendered --no-hooks | kubectl apply -f - >/dev/null; rolled_out; await is_one_cluster
  same 1 "$(kubectl -n shoal logs -l app.kubernetes.io/component=mirror -c configure | grep -c 'put the cluster key')"
  lacks "$key" key_in shoal-mirror-key
  removed_by_kubectl
}

# From a chart that rendered its key, back to it, and forth again.
scene_rendered_upgrade() {
  local key
  uninstalled; namespace; sources_of 6626c7d
  CHART=released/config/kubernetes rendered --no-hooks >released.yaml
  for _ in 1 2; do
    kubectl apply -f released.yaml >/dev/null; rolled_out; await is_one_cluster
    key=$(key_in shoal-mirror)
    page guides/gitops kubectl 1 >/dev/null; rolled_out; await is_one_cluster
    same "$key $key" "$(key_in shoal-mirror) $(key_in shoal-mirror-key)"
  done
  removed_by_kubectl
}

# argo_sync [FLAG...]: as Argo CD, tells Helm the cluster's kinds, applies what is not to be skipped, and prunes what is not rendered.
argo_sync() {
  local object objects
  rendered --no-hooks --api-versions apps/v1/DaemonSet "$@" | kubectl create --dry-run=client -o json -f - >wanted.json
  jq 'select(.metadata.annotations["argocd.argoproj.io/hook"] != "Skip")' wanted.json | kubectl apply --field-manager=argocd-controller -f - >/dev/null
  kubectl create --dry-run=client -o name -f wanted.json >wanted
  objects=$(chart_objects)
  for object in $objects; do grep -qxF "$object" wanted || kubectl -n shoal delete --ignore-not-found "$object"; done
  rolled_out; await is_one_cluster
}

# An upgrade, a self-heal, a rollback, a Secret of the operator's, and the deletion of the Application.
scene_argo_cd() {
  local key before
  uninstalled; namespace; sources_of 6626c7d
  CHART=released/config/kubernetes argo_sync
  key=$(key_in shoal-mirror)
  argo_sync; before=$(mirrors)
  argo_sync
  same "$before" "$(mirrors)"
  same "$key $key" "$(key_in shoal-mirror) $(key_in shoal-mirror-key)"
  CHART=released/config/kubernetes argo_sync

  kubectl -n shoal delete secret shoal-key --ignore-not-found
  page reference/kubernetes 'The cluster key' 1; key=$(key_in shoal-key)
  argo_sync --set mirror.existingSecret=shoal-key
  lacks '^secret/' chart_objects

  rendered --show-only templates/uninstall.yaml | kubectl create --field-manager=argocd-application-controller -f -
  kubectl -n shoal wait --for=condition=complete --timeout=400s job/shoal-uninstall
  kubectl -n shoal delete job shoal-uninstall
  kubectl delete --ignore-not-found -f wanted.json >/dev/null
  await lacks . chart_objects; cleaned
  same "$key" "$(key_in shoal-key)"
}

# As with the manual's settings for Flux, Helm waits, but not for Jobs. This preheat never succeeds.
scene_helm_3() {
  local key flags=(--wait --timeout 10m --set "preheat.jobs[0].name=$registry/missing:1")
  uninstalled
  export HELM=$K8S_TOOLS/helm3/bin/helm
  says '^v3\.' helm version --short
  chart "${flags[@]}"; key=$(key_in shoal-mirror)
  page start/kubernetes Install 4
  helm test shoal -n shoal --logs
  lazy third 1; once n1 "$registry/third:1-nydus"
  chart "${flags[@]}"
  same "$key" "$(key_in shoal-mirror)"
  lacks '-key$' chart_objects
  uninstalled; await lacks . chart_objects
}

# The hook of a failed uninstall gets to run under the next release.
scene_stale_hook() {
  uninstalled
  helm install shoal config/kubernetes -n shoal --create-namespace --set "image=$registry/shoal:1,nodeSelector.no=node" >/dev/null
  kubectl -n shoal create quota none --hard=pods=0
  await says 0/0 kubectl -n shoal get quota none
  fails 'deadline exceeded|timed out' helm uninstall shoal -n shoal --timeout 2s
  helm uninstall shoal -n shoal --no-hooks
  page start/kubernetes Install 2
  kubectl -n shoal get job shoal-uninstall
  kubectl -n shoal delete quota none
  outlasts_hook
  helm get hooks shoal -n shoal | kubectl apply -f -
  outlasts_hook
  kubectl -n shoal delete pod shoal-test
}

# As a subchart, under a quota, and on nodes that all have a taint. The lab always has GKE's rule for priority classes.
scene_strict_cluster() {
  local name=strict$RANDOM set
  uninstalled; namespace; app $name:1 1
  kubectl -n shoal create quota requests --hard=requests.cpu=8,requests.memory=16Gi
  kubectl taint nodes --all gpu=yes:NoSchedule starting:NoSchedule
  rm -rf parent; mkdir -p parent/charts; cp -r config/kubernetes parent/charts/shoal
  echo '{apiVersion: v2, name: parent, version: 1.0.0, dependencies: [{name: shoal, version: "*", condition: shoal.enabled}]}' >parent/Chart.yaml
  echo "shoal: {enabled: true, image: '$registry/shoal:1', startupTaint: starting,
    preheat: {everyNode: ['$registry/$name:1'], jobs: [{name: '$registry/$name:1'}]}}" >parent/values.yaml
  helm install shoal ./parent -n shoal >/dev/null
  rolled_out
  helm test shoal -n shoal
  kubectl -n shoal rollout status daemonset/shoal-preheat --timeout=300s
  kubectl -n shoal wait --for=condition=complete --timeout=300s job -l app.kubernetes.io/component=preheat-job
  for set in node mirror preheat; do
    kubectl -n shoal exec daemonset/shoal-$set -- nydusctl cache ls
    await says "$name:1" kubectl -n shoal exec daemonset/shoal-$set -- nydusctl top --once
    kubectl -n shoal exec daemonset/shoal-$set -- nydusctl swarm forget "sha256:$(sha256sum <<<$set | cut -c-64)"
  done
  kubectl taint node n2 starting:NoSchedule
  await says '^gpu$' kubectl get node n2 -o 'jsonpath={.spec.taints[*].key}'
  # The hook's steps, and then a kubelet that sets up the volumes of the preheat's pod once more.
  kubectl -n shoal delete daemonset shoal-mirror
  kubectl -n shoal set env daemonset/shoal-node -c installer SHOAL_STATE=absent
  kubectl -n shoal rollout status daemonset/shoal-node --timeout=300s
  on_all 'systemctl restart kubelet'
  uninstalled
  kubectl taint nodes --all gpu-
  kubectl -n shoal delete quota requests
}

# The cluster's DNS takes no packets from a node, whose mirror then asks the node's.
scene_dns_down() {
  local name=named$RANDOM before
  chart --set 'registries[0].name=registry.example:5000'
  lazy $name 4
  on n1 'ip neighbour replace 10.88.0.99 lladdr 02:00:00:00:00:99 dev eth0; ip route add 10.96.0.10 via 10.88.0.99'
  trap 'on n1 "ip route del 10.96.0.10"' EXIT
  before=$(metric n1 served_bytes_total)
  once n1 "registry.example:5000/$name:1-nydus"
  [ "$(metric n1 served_bytes_total)" -ge $((before + (4 << 20))) ]
}

# From the chart and the programs of the last release, back to them, and forth again.
scene_released() {
  local before
  uninstalled; namespace; release "$last_release"
  helm install shoal released/config/kubernetes -n shoal --set "image=$registry/shoal:$last_release,maxUnavailable=100%" >/dev/null
  rolled_out; readers
  state() { containers_of reader; pids containerd kubelet; }
  upgraded() {
    helm upgrade shoal config/kubernetes -n shoal --reuse-values --set "image=$registry/shoal:1" >/dev/null
    rolled_out; await is_one_cluster
  }
  before=$(state)
  upgraded
  on_all 'systemctl cat containerd | grep -c reapply'
  helm rollback shoal -n shoal
  rolled_out; await is_one_cluster
  intact deployment/reader
  upgraded
  intact deployment/reader
  same "$before" "$(state)"
  uninstalled
}

# One node is upgraded first. It and the nodes of the last release read an image from the registry once, and keep what they have stored.
scene_last_release() {
  local before node commit name=mixed$RANDOM
  uninstalled; namespace; release "$last_release"
  commit=$(../programs/nydusd --version | grep -oE '[0-9a-f]{40}')
  helm install shoal released/config/kubernetes -n shoal --set "image=$registry/shoal:$last_release,maxUnavailable=100%" >/dev/null
  rolled_out; await is_one_cluster; readers
  state() { containers_of reader; mirror_state; key_in shoal-mirror; }
  before=$(state)

  # The controller replaces only the pods that are deleted.
  rm -rf held; cp -rL config/kubernetes held
  sed -Ei '/^  updateStrategy:/,/maxUnavailable/c\  updateStrategy: {type: OnDelete}' held/templates/{installer,mirror}.yaml
  helm upgrade shoal ./held -n shoal --reuse-values --set "image=$registry/shoal:1" >/dev/null
  kubectl -n shoal delete pods --field-selector spec.nodeName=n1
  await says 'the node is set up' installer_log n1
  await says "$commit" on n1 '/proc/$(pgrep -nx nydusd)/exe --version'
  await is_one_cluster
  same 4 "$(kubectl -n shoal get pods -o 'jsonpath={range .items[*]}{.spec.containers[0].image}{"\n"}{end}' | grep -c ":$last_release")"
  lazy $name 32
  for node in n2 n1 n3; do once $node "$registry/$name:1-nydus"; done

  helm upgrade shoal config/kubernetes -n shoal --reuse-values >/dev/null
  rolled_out; await is_one_cluster; await runs_commit "$commit"
  says '"stale_tags": false' kubectl -n shoal get configmap shoal-mirror -o 'jsonpath={.data.mirror\.json}'
  once n2 "$registry/$name:1-nydus"
  [ "$(egress $name)" -le $((36 << 20)) ]
  intact deployment/reader
  same "$before" "$(state)"
  helm rollback shoal 1 -n shoal
  rolled_out; await is_one_cluster
  once n1 "$registry/$name:1-nydus"
  same "$before" "$(state)"
  uninstalled
}

# The chart of `make publish` installs without a value, and an upgrade to the next one brings that one's image.
scene_published() {
  local image
  uninstalled
  FOLDER=$(GZIP_LEVEL=1 PATH=$PATH:$K8S_TOOLS/kube/bin "$repository/systemd/package/release.sh" "$K8S_STATE/programs" dist --fast --compress-type=gz)
  export FOLDER
  page reference/kubernetes 'Publish the image and the chart' 1
  rolled_out; await is_one_cluster
  image=$(kubectl -n shoal get daemonset shoal-mirror -o jsonpath='{.spec.template.spec.containers[0].image}')
  says "^$registry/team/shoal:[0-9.]+@sha256:" echo "$image"
  lazy published 4; once n1 "$registry/published:1-nydus"
  [ "$(metric n1 served_bytes_total)" -ge $((4 << 20)) ]

  make publish "REGISTRY=$registry/next"
  helm upgrade shoal "oci://$registry/next/charts/shoal" -n shoal --reuse-values >/dev/null
  rolled_out
  same "${image/team/next}" "$(kubectl -n shoal get pods -l app.kubernetes.io/component=mirror -o jsonpath='{.items[0].spec.containers[0].image}')"
  uninstalled
}
