# The scene of nodes that have run for months, with the thresholds of EKS. n1 and n2 have Shoal, and n3 is the control.

# outage -I|-D: begins or ends an outage of the registry and the hub.
outage() { lab exec cp iptables "$1" INPUT -i br0 -p tcp --dport 5000:5002 -j DROP; }
# reads_right POD DIR: reads DIR/data past the page cache.
reads_right() { kubectl exec "$1" -- sh -c "dd if=$2/data bs=1M iflag=direct status=none | md5sum | sed s/-/data/ | cmp - $2/sum"; }
is_complete() { on "$1" 'nydusctl cache ls --raw' | jq -e --arg name "$2" 'any(.images[]; .complete and any(.names[]; contains($name)))'; }
# Whether a node has room for a rollout. kubelet removes unused images every five minutes, and the mirror's cache has to give way by itself.
has_room() {
  on "$1" 'read -r size free < <(df -B1 --output=size,avail / | sed 1d)
    mirror=0; [ ! -d /var/lib/shoal-mirror ] || mirror=$(du -sB1 /var/lib/shoal-mirror | cut -f1)
    [ $(((free + mirror) * 1000 / size)) -ge 112 ]'
}
await_room() { local node; for node in "${nodes[@]}"; do PATIENCE=700 await has_room "$node"; done; }
free_space() { on_all 'df -B1 --output=size,avail / | sed 1d' | awk '{ printf " %.1f %%", 100 * $2 / $1 }'; }
# count_events NODE REASON: kubelet gives a pod that it refuses the reason Evicted too.
count_events() {
  kubectl get events -A --field-selector "reason=$2" -o json | jq --arg node "$1" '[.items[] | select(.source.host == $node) | .count] | add // 0'
}
# Bytes of the images that were rolled out, as the registry has sent them to the nodes with Shoal.
egress_of_rollouts() { awk '$1 ~ /^10\.88\.0\.1[12]$/ && $6 == "\"GET" && $7 ~ /^\/v2\/aged[0-9]+\/blobs/ { sum += $10 } END { print sum }' "$K8S_STATE/registry-5000.log"; }

# roll_out NAME TAG: the control always gets the ordinary image.
roll_out() {
  pod "$1-n1" n1 "$registry/$1:$2"; pod "$1-n2" n2 "$registry/$1:$2"; pod "$1-n3" n3 "$registry/$1:1"
  started "$1"-n{1,2,3}
  manifest "$1" "$2" | jq -c '.config, .layers[] | {digest, size}' >>blobs
}

# The control gets the model's files in its image.
roll_out_model() {
  local node
  app weights:1 36; rm -rf model; cp -r layer model
  rm -rf loader; mkdir loader; ln -s usr/{lib,lib64} loader/
  lab push loader:1 "$K8S_STATE/images/busybox" loader
  lab exec cp sh -c 'echo $$ >hub.pid; exec "$@"' - "$repository/tests/k8s/lab/hub.py" model 5002 >hub.log 2>hub.errors &
  trap 'kill "$(<hub.pid)"' EXIT
  await lab exec cp curl -fsS http://10.88.0.1:5002/api/models/example/model/revision/main
  pod model-n3 n3 "$registry/weights:1"
  for node in n1 n2; do model_pod model-$node $node example/model:main; started model-$node; done
  started model-n3
  for node in n1 n2; do PATIENCE=700 await is_complete $node example/model; done
}

scene_aging() {
  local number node name reason size sent
  uninstalled
  # As in nodeadm/internal/kubelet/config.go of amazon-eks-ami.
  on_all 'echo "evictionHard: {memory.available: 100Mi, nodefs.available: 10%, nodefs.inodesFree: 5%}" >>/etc/kubernetes/kubelet.yaml; systemctl restart kubelet'
  for number in 1 2 3 4 5 6; do app unused$number:1 40; deploy unused "$registry/unused$number:1" "$idle"; done
  kubectl delete deployment unused
  kubectl label --overwrite node n1 n2 shoal=on
  # The shorter wait for a completion is the only value that is not the default.
  (nodes=(n1 n2); chart --set-string nodeSelector.shoal=on --set snapshotter.nydusdConfig.complete_after=4 \
    --set 'sources[0].name=hub,sources[0].kind=huggingface,sources[0].url=http://10.88.0.1:5002')
  for node in "${nodes[@]}"; do leave_free 13 "$node"; done
  await says 'For (nydusd and )?mirror, kubelet evicts pods below .* \(10%\) free.*set by /etc/kubernetes/kubelet.yaml' on n1 'nydusctl cache ls'

  roll_out_model
  : >blobs
  for number in $(seq 20); do
    name=aged$number
    await_room
    if ((number % 2)); then
      lazy "$name" 16; roll_out "$name" 1-nydus >/dev/null
      for node in n1 n2; do PATIENCE=700 await is_complete $node "/$name:"; done
    else
      app "$name:1" 12; roll_out "$name" 1 >/dev/null
    fi
    # The first pods stay for the whole scene.
    [ "$number" -lt 3 ] || kubectl delete pod "aged$((number - 1))"-n{1,2,3} >/dev/null
    outage -I
    for node in n1 n2; do reads_right "$name-$node" ''; reads_right aged1-$node ''; reads_right model-$node /model; done
    outage -D
    echo "rollout $number leaves free:$(free_space)"
  done

  for reason in NodeHasDiskPressure Evicted; do
    echo "$reason: $(count_events n1 $reason), $(count_events n2 $reason), and $(count_events n3 $reason) without Shoal"
    for node in n1 n2; do [ "$(count_events $node $reason)" -le "$(count_events n3 $reason)" ]; done
  done
  for node in "${nodes[@]}"; do
    [ "$(count_events "$node" Started)" -ge 20 ] || fail "the events of $node are not counted"
    lacks /unused1: on "$node" 'ctr -n k8s.io images ls -q'
  done
  size=$(jq -s 'unique | map(.size) | add' blobs)
  echo "the registry sent $(egress_of_rollouts) bytes of images of $size"
  [ "$(egress_of_rollouts)" -le $((size * 110 / 100)) ]
  sent=$(awk '$1 == "data" { sum += $2 } END { print sum }' hub.log)
  echo "the hub sent $sent bytes of a model of $((36 << 20))"
  [ "$sent" -le $(((36 << 20) * 110 / 100)) ]
}
