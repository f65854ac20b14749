# The scenes of run.sh for what an installation leaves to a node and its pods. Those with a verifier need containerd 2.1 or newer.

starts() { on "$1" 'journalctl --sync; journalctl -u containerd | grep -c "containerd successfully booted"'; }
# For sharing, the installer then has to set that key.
unset_config_path() { on_all 'cp /etc/containerd/config.toml /run/; sed -i /config_path/d /etc/containerd/config.toml; systemctl restart containerd'; }
reset_config_path() {
  on_all 'sed /config_path/d /run/config.toml | diff - /etc/containerd/config.toml; cp /run/config.toml /etc/containerd/; systemctl restart containerd'
}

# A first installation, with sharing. Only the images of n2 lack their layers.
scene_restarts() {
  local n1 n2
  unset_config_path
  restarts() { echo "$(($(starts n1) - n1)) $(($(starts n2) - n2))"; }
  n1=$(starts n1) n2=$(starts n2)
  chart
  same '1 2' "$(restarts)"
  helm uninstall shoal -n shoal --timeout 10m
  await is_clean
  same '2 3' "$(restarts)"
  reset_config_path; cleaned
}

# Every two seconds gives the scheduler a pod that runs once, for as long as the file `streaming` exists.
stream() {
  while [ -e streaming ]; do
    kubectl create -f - >/dev/null <<EOF
apiVersion: v1
kind: Pod
metadata: {generateName: stream-, labels: {app: stream}}
spec: $(spec "$registry/busybox:1" 'sleep 1' 'restartPolicy: Never')
EOF
    sleep 2
  done
}
streamed() { kubectl get pods -l app=stream -o 'jsonpath={range .items[*]}{.status.phase} {.status.containerStatuses[*].state.*.reason}{"\n"}{end}'; }

# No pod is scheduled before its node's last restart, and none fails.
scene_taint() {
  local taint=startup-taint.cluster-autoscaler.kubernetes.io/shoal stream node first unit restarted
  uninstalled
  kubectl taint nodes --all $taint:NoSchedule
  touch streaming; trap 'rm -f streaming' EXIT
  stream & stream=$!
  chart --set startupTaint=$taint
  for node in "${nodes[@]}"; do await says " $node " kubectl get pods -l app=stream -o wide; done
  rm streaming; wait $stream
  await lacks 'Pending|Running' streamed
  streamed | sort | uniq -c
  same 'Succeeded Completed' "$(streamed | sort -u)"
  for node in "${nodes[@]}"; do
    first=$(kubectl get pods -l app=stream --field-selector "spec.nodeName=$node" -o json |
      jq -e '[.items[].status.conditions[] | select(.type == "PodScheduled").lastTransitionTime | fromdate] | min')
    for unit in containerd kubelet; do
      restarted=$(on "$node" "systemctl show --value --timestamp=unix -p ActiveEnterTimestamp $unit")
      [ "${restarted#@}" -le "$first" ] || fail "$node got a pod before the last start of $unit"
    done
  done
  uninstalled
}

# is_refused IMAGE
is_refused() {
  pod refused n1 "$1"
  await says 'the verifier forbids|"phase":"Running"' kubectl get pod refused -o 'jsonpath={.status}'
  same Pending "$(kubectl get pod refused -o 'jsonpath={.status.phase}')"
  kubectl delete pod refused
}
# A new unconverted image comes through the mirror.
is_mirrored() {
  local name=allowed$RANDOM before
  before=$(metric n1 served_bytes_total)
  app $name:1 4; once n1 "$registry/$name:1"
  [ "$(metric n1 served_bytes_total)" -ge $((before + (4 << 20))) ]
}

scene_verifier() {
  local name=allowed$RANDOM
  uninstalled; lazy forbidden 1; lazy $name 16
  is_refused "$registry/forbidden:1"
  chart
  lacks disable_snapshot_annotations on n1 'cat /etc/containerd/config.toml'
  is_refused "$registry/forbidden:1"; is_refused "$registry/forbidden:1-nydus"
  pod allowed n1 "$registry/$name:1-nydus"; started allowed
  [ "$(egress $name)" -lt $((8 << 20)) ]
  intact allowed
  uninstalled
  # containerd's default is a list with Docker's directory, and the transfer service reads no list.
  on n1 'mkdir -p /etc/docker/certs.d'; unset_config_path
  chart --set snapshotter.enabled=false
  is_refused "$registry/forbidden:1"; is_mirrored
  helm uninstall shoal -n shoal --timeout 10m
  is_refused "$registry/forbidden:1"
  on n1 'rm -r /etc/docker'; reset_config_path
  cleaned
}

# The refusal changes nothing, also when it is repeated. Both ways past it work.
scene_other_snapshotter() {
  local before
  uninstalled; before=$(pids containerd kubelet)
  page start/kubernetes Install 2
  await says 'snapshotter.enabled=false' installer_log n1
  await says '^([2-9]|[0-9]{2,})$' kubectl -n shoal get "$(installer_on n1)" -o 'jsonpath={.status.containerStatuses[0].restartCount}'
  diff "$K8S_STATE/prepared" <(node_files)
  lacks 'nydus|/shoal-(chart|node)' leftovers
  chart --set snapshotter.enabled=false
  is_mirrored
  same "$before" "$(pids containerd kubelet)"
  chart --set containerd.takeOver=true
  lazy taken 4; once n1 "$registry/taken:1-nydus"
  uninstalled
  once n1 "$registry/taken:1"
}
