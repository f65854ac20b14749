# The scenes of run.sh for other ways to apply the chart, and for clusters with rules.

rendered() { helm template shoal config/kubernetes -n shoal --set "image=$registry/shoal:1,maxUnavailable=100%" "$@"; }
namespace() { kubectl create namespace shoal --dry-run=client -o yaml | kubectl apply -f -; }
# outlasts_hook: the Job runs, deletes itself, and leaves the rest.
outlasts_hook() {
  await lacks shoal-uninstall kubectl -n shoal get jobs -o name
  rolled_out; await is_one_cluster
  on_all 'test ! -e /etc/systemd/system/shoal-retire.service; systemctl is-active --quiet nydus-snapshotter'
}

# With its hooks, and twice, so with two keys.
scene_rendered() {
  uninstalled; namespace
  rendered | kubectl apply -f - >/dev/null; outlasts_hook
  rendered | kubectl apply -f - >/dev/null; outlasts_hook
  kubectl -n shoal delete pod -l app.kubernetes.io/component=mirror --field-selector spec.nodeName=n1
  rolled_out; await is_one_cluster
  kubectl -n shoal delete daemonset/shoal-mirror pod/shoal-test
  rendered --set state=absent --no-hooks | kubectl apply -f - >/dev/null
  kubectl -n shoal rollout status --timeout=400s daemonset/shoal-node | tail -1
  rendered | kubectl delete --ignore-not-found -f - >/dev/null
  cleaned
}

# The hook of a failed uninstall gets to run under the next release.
scene_stale_hook() {
  uninstalled
  helm install shoal config/kubernetes -n shoal --create-namespace --set "image=$registry/shoal:1,nodeSelector.no=node" >/dev/null
  kubectl -n shoal create quota none --hard=pods=0
  await says 0/0 kubectl -n shoal get quota none
  not helm uninstall shoal -n shoal --timeout 2s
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

# From the chart and the programs of the last release, and back to them.
scene_released() {
  local before programs=${SHOAL_RELEASED_PROGRAMS:-}
  [ -n "$programs" ] || programs=$(cd "$repository"; tests/release.sh a148f01 "${packaged[@]}")
  uninstalled; namespace
  rm -rf released; mkdir -p released/programs; git -C "$repository" archive a148f01 | tar -xC released
  stripped "$programs" released/programs
  GZIP_LEVEL=1 lab exec cp released/systemd/package/image.sh released/programs dist "$registry/shoal:0"
  # That chart has no quota for its class.
  helm install shoal released/config/kubernetes -n shoal --set "image=$registry/shoal:0,maxUnavailable=100%,priorityClassName=" >/dev/null
  rolled_out; readers
  state() { containers_of reader; pids containerd kubelet; }
  before=$(state)
  helm upgrade shoal config/kubernetes -n shoal --reuse-values --set "image=$registry/shoal:1" >/dev/null
  rolled_out; await is_one_cluster
  on_all 'systemctl cat containerd | grep -q reapply'
  helm rollback shoal -n shoal
  rolled_out; await is_one_cluster
  intact deployment/reader
  same "$before" "$(state)"
  uninstalled
}
