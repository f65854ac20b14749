# What the scenes of run.sh share: the cluster, its images and pods, and the commands of the manual.

packaged=(containerd-nydus-grpc nydus-image nydus-overlayfs nydus-p2p nydusctl nydusd nydusify shoal-node)
registry=10.88.0.1:5000
private=10.88.0.1:5001
last_release=$(sed -n 's/^RELEASED := //p' "$repository/Makefile")

lab() { "$repository/tests/k8s/lab.sh" "$@"; }
kubectl() { lab kubectl "$@"; }
helm() { lab helm "$@"; }
nydusify() { DOCKER_CONFIG=$K8S_STATE/work lab exec cp "$K8S_STATE/programs/nydusify" "$@"; }
on() { lab exec "$1" bash -euo pipefail -c "$2"; }
on_all() { local node; for node in "${nodes[@]}"; do on "$node" "$1" || return; done; }

diagnose() {
  kubectl get pods -A -o wide
  kubectl get events -A --field-selector type=Warning --sort-by lastTimestamp | tail -5
  kubectl -n shoal logs -l app.kubernetes.io/name=shoal --prefix --tail 4 --ignore-errors
  on_all 'journalctl -q -n 4 -u shoal-retire'
  on_all 'journalctl -q | { grep -E "command failed|Failed with result" || true; } | tail -4'
}

# The manual

# Prints the `sh` blocks, each line after the block's page, heading and number.
blocks() (
  cd "$repository/docs"
  awk '/^```/ { inside = $0 == "```sh"; fenced = !fenced; if (inside) number++; next }
    inside { print FILENAME " " heading " " number "\t" $0 }
    !fenced && /^#/ { heading = $0; sub(/^#+ /, "", heading); number = 0 }' {start,guides,operate,reference}/*.md
)
# page PAGE HEADING NUMBER: runs a block as written, but for the lab's registries.
page() {
  local script
  script=$(blocks | sed -n "s|^$1.md $2 $3\t||p" | sed "s/registry.example.com/$registry/g; s/private.example.com/$private/g")
  # The lab's registry has one account.
  script=${script//'reader --docker-password "$READER_'/'user --docker-password "$'}
  [ -n "$script" ] || fail "$1.md has no block $3 below $2"
  eval "$script"
}
# tests/system/package runs the blocks that need no Kubernetes.
all_blocks_have_a_scene() {
  local needed called
  needed=$(blocks | grep -E $'\t.*(kubectl|helm|shoal-node pod) ' | cut -f1 | sort -u)
  called=$(declare -f | grep -oP "\bpage \K\S+ ('[^']+'|\w+) [0-9]+" | sed "s/ /.md /; s/'//g" | sort -u)
  needed=$(comm -23 <(echo "$needed") <(echo "$called"))
  [ -z "$needed" ] || fail "no scene runs these blocks of the manual:"$'\n'"$needed"
}
# The manual's `make image`, with the programs under test instead of a release build. `make publish` is the real one.
make() {
  [ "$1" != publish ] || { lab exec cp make -C "$repository" "$@"; return; }
  same image "$1"
  GZIP_LEVEL=1 lab exec cp "$repository/systemd/package/image.sh" "$K8S_STATE/programs" dist "${2#IMAGE=}"
}

# Images

# app NAME:TAG MIB: pushes an image whose /data is random. /sum is its checksum.
app() {
  rm -rf layer; mkdir layer
  head -c "$2M" /dev/urandom >layer/data
  (cd layer && md5sum data >sum)
  lab push "$1" "$K8S_STATE/images/busybox" layer
}
# lazy NAME MIB [REGISTRY]: pushes NAME:1-nydus.
lazy() {
  app "$1:1" "$2"
  nydusify convert --source "$registry/$1:1" --target "${3:-$registry}/$1:1-nydus" 2>convert.log || fail "$(<convert.log)"
}
manifest() { lab exec cp curl -fsS --cacert "$K8S_STATE/ca.crt" -H 'Accept: application/vnd.oci.image.manifest.v1+json' "https://$registry/v2/$1/manifests/$2" "${@:3}"; }
unpublish() { manifest "$1" "sha256:$(manifest "$1" "$2" | sha256sum | cut -d' ' -f1)" -X DELETE; }
# Bytes of a repository's blobs that the registry has sent to nodes. A pull costs some, so none is a failure, and no number.
# egress REPOSITORY [PORT]
egress() { awk -v path="/v2/$1/blobs/" '$1 ~ /^10\.88\.0\.1[1-9]$/ && $6 == "\"GET" && index($7, path) == 1 { sum += $10 } END { print sum; exit !sum }' "$K8S_STATE/registry-${2:-5000}.log"; }
set_password() {
  perl -e 'print "user:", crypt($ARGV[0], q($2b$04$) . "." x 22), "\n"' "$1" >"$K8S_STATE/htpasswd"
  echo "{\"auths\": {\"$private\": {\"auth\": \"$(printf 'user:%s' "$1" | base64)\"}}}" >config.json
}

# Pods

idle='exec sleep 1000000'
# Reads past the page cache, slowly enough that cold parts remain. A failed read restarts the container.
reader='i=0; while dd if=/data of=/dev/null bs=4k count=1 skip=$((i % 8192)) iflag=direct status=none; do i=$((i + 3)); sleep 0.3; done; exit 1'

# spec IMAGE SCRIPT [FIELDS]
spec() { echo "{terminationGracePeriodSeconds: 0, containers: [{name: main, image: '$1', command: [sh, -c, '$2']}], ${3:-}}"; }
# pod NAME NODE IMAGE [FIELDS]
pod() { kubectl create -f - <<<"# pod"$'\n'"{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: $(spec "$3" "$idle" "nodeName: $2, ${4:-}")}"; }
started() { kubectl wait --for=condition=Ready --timeout=300s pod "$@"; }
# deploy NAME IMAGE SCRIPT [FIELDS]: a Deployment with one pod on each node.
deploy() {
  local apart="affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution:
    [{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: $1}}}]}}"
  kubectl apply -f - <<EOF
apiVersion: apps/v1
kind: Deployment
metadata: {name: $1}
spec: {replicas: ${#nodes[@]}, strategy: {type: Recreate}, selector: {matchLabels: {app: $1}},
  template: {metadata: {labels: {app: $1}}, spec: $(spec "$2" "$3" "$apart, ${4:-}")}}
EOF
  kubectl rollout status --timeout=300s "deployment/$1" | tail -1
}
# intact POD: reads all of /data.
intact() { kubectl exec "$1" -- md5sum -c /sum; }
# once NODE IMAGE [FIELDS]: a new pod starts and reads its image.
once() { local name=once-$RANDOM; pod $name "$@"; started $name; intact $name; kubectl delete pod $name; }
pods_of() { kubectl get pods -l "app=$1" -o name; }
containers_of() { kubectl get pods -l "app in ($1)" -o jsonpath='{range .items[*].status.containerStatuses[*]}{.containerID} {.ready} {.restartCount}{"\n"}{end}' | grep .; }
pids() { on_all "for name in $*; do pidof \$name; done"; }

# The chart

# A restarted kubelet calls each pod ready at first, so `rollout status` waits out the installers' minReadySeconds.
# Asking each installer saves those ten seconds.
rolled_out() { PATIENCE=400 await are_pods_current; await are_installers_ready; kubectl -n shoal rollout status --timeout=400s daemonset/shoal-mirror >/dev/null; }
are_pods_current() {
  kubectl -n shoal get daemonset shoal-node -o json | jq -e '.status.observedGeneration == .metadata.generation and
    (.status | .desiredNumberScheduled as $all | [.updatedNumberScheduled, .numberReady] == [$all, $all])'
}
are_installers_ready() {
  local pods pod
  pods=$(kubectl -n shoal get pods -l app.kubernetes.io/component=node -o json | jq -r '.items[].metadata | select(.deletionTimestamp | not).name' | grep .)
  for pod in $pods; do kubectl -n shoal exec "$pod" -- shoal-node pod ready; done
}
metric() { on "$1" "curl -fsS 127.0.0.1:4002/metrics" | awk -v name="nydus_p2p_$2" '$1 == name { sum = $2 } END { print sum + 0 }'; }
is_one_cluster() { local node; for node in "${nodes[@]}"; do [ "$(metric "$node" swarm_members)" = ${#nodes[@]} ] || return; done; }
# chart [FLAG...]: installs or upgrades, on all nodes at once, with default values but for the flags.
chart() {
  helm upgrade --install shoal config/kubernetes -n shoal --create-namespace --reset-values \
    --set "image=$registry/shoal:1,maxUnavailable=100%" "$@" >/dev/null
  rm -f "$K8S_STATE/altered"
  rolled_out
  await is_one_cluster
}
# altered: the scene leaves the chart with other values than the defaults, so the next `installed` resets them.
altered() { touch "$K8S_STATE/altered"; }
is_installed() { helm status shoal -n shoal >/dev/null 2>&1; }
installed() { if [ -e "$K8S_STATE/altered" ] || ! is_installed; then chart; fi; }
readers() { installed; [ -n "$(pods_of reader)" ] || { lazy reader 32; deploy reader "$registry/reader:1-nydus" "$reader"; }; }

node_files() {
  on_all 'places=$(ls -d /etc/{containerd,default,k0s,kubernetes,systemd/system} /var/lib/rancher/*/agent/etc 2>/dev/null || true)
    find $places /usr/local \( -type f -o -type l \) | sort
    find $places -type f | sort | xargs md5sum'
}
leftovers() {
  on_all 'ps -eo comm; cat /proc/mounts; systemctl list-units --plain; systemctl list-unit-files
    printf "%s\n" {/etc,/var/lib,/var/lib/containerd,/mnt,/mnt/*}/{,.}*' | sed -nE '/nydus|shoal-(chart|mirror|node|retire)/p'
}
is_clean() { lacks . leftovers; }
# Ends the pods that have their files on the snapshotter, and waits until the nodes are as before.
cleaned() {
  kubectl delete deployments,pods --all
  await is_clean
  diff "$K8S_STATE/prepared" <(node_files)
}
uninstalled() {
  if is_installed; then helm uninstall shoal -n shoal --timeout 10m; fi
  rm -f "$K8S_STATE/altered"
  cleaned
}

# Besides its image and its caches, Shoal takes the size of its programs and at most 8 MiB more of each node.
has_one_copy() {
  local programs node taken
  programs=$(du -sm "$K8S_STATE/programs" | cut -f1)
  for node in "${nodes[@]}"; do
    taken=$(on "$node" 'cd /usr/local; { cat lib/shoal/manifest; ls -d bin/.shoal* /var/lib/shoal-{chart,node} /etc/nydus 2>/dev/null || true; } |
      xargs du -scm | sed -n "\$s/\t.*//p"')
    echo "the installation takes $taken MiB of $node, with programs of $programs"
    [ "$taken" -ge $((programs - 1)) ]
    [ "$taken" -le $((programs + 8)) ]
  done
}

# stripped FROM TO
stripped() { local name; for name in "${packaged[@]}"; do strip "$1/$name" -o "$2/$name"; done; }
# sources_of COMMIT: puts that release's files into `released`.
sources_of() { rm -rf released; mkdir released; git -C "$repository" archive "$1" | tar -xC released; }
# release COMMIT: also pushes its image as shoal:COMMIT.
release() {
  local programs
  programs=$(cd "$repository"; tests/release.sh "$1" "${packaged[@]}")
  sources_of "$1"; mkdir released/programs
  stripped "$programs" released/programs
  GZIP_LEVEL=1 lab exec cp released/systemd/package/image.sh released/programs dist "$registry/shoal:$1"
}

prepare() (
  lab up ${#nodes[@]}
  mkdir "$K8S_STATE"/{work,programs}
  cd "$K8S_STATE/work"
  ln -s "$repository/config" config
  set_password secret
  stripped "$SHOAL_PROGRAMS" ../programs
  echo "$CTD $LAYOUTS" >"$K8S_STATE/layouts"
  page start/kubernetes Install 1
  node_files >"$K8S_STATE/prepared"
)
