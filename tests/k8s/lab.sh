#!/bin/bash
# A real Kubernetes on one machine: a control plane and N nodes, each node with systemd, containerd, kubelet and a disk of its own.
#   tools                     fetch the programs that are missing: see lab/tools.sh
#   up [N] | down             start from nothing (2 nodes) | end all of it and delete its state
#   kubectl … | helm …        the clients, as administrator. HELM names another Helm program
#   exec nI|cp CMD…           run on a node, or beside the control plane and the registries (for nydusify and curl)
#   push NAME:TAG DIR… [-- ENTRYPOINT…]   make an image with one layer for each DIR, in the open registry
#   reboot nI | crash nI      shut a node down in order | kill all its processes; then boot it again
#   replace nI                end a node, and let a new one with an empty disk take its place
# Registries (TLS): 10.88.0.1:5000 is open, 10.88.0.1:5001 wants user:secret. Nodes are 10.88.0.11….
# The lab has no route out and no interface on this machine. Each node runs kube-proxy.
# CTD=2.4|2.1|1.7 picks containerd, DISK the size of a node's disk (4G), DISCARD=true sets containerd's discard_unpacked_layers.
# LAYOUTS names one for each node: kubeadm (default), stock (keeps layers, has a verifier), native (that snapshotter),
# or an imitation of kind, eks, gke, aks, k3s, rke2, k0s or microk8s.
# K8S_TOOLS is the directory of the programs (k8s-tools in the target directory), K8S_STATE that of disks and logs (/tmp/shoal-k8s).
set -euo pipefail
HERE=$(dirname "$(readlink -f "$0")")
K8S_TOOLS=$(realpath -m "${K8S_TOOLS:-${CARGO_TARGET_DIR:-$HERE/../../target}/k8s-tools}")
STATE=${K8S_STATE:-/tmp/shoal-k8s}; LAB=${STATE##*/}; CP=10.88.0.1
KUBE=$K8S_TOOLS/kube; CTD_BIN=$K8S_TOOLS/roots/${CTD:-2.4}/usr/bin
SERVERS=$(realpath -m "${SERVERS:-${CARGO_TARGET_DIR:-$HERE/../../target}/servers}")
export K8S_TOOLS SERVERS CTD_BIN KUBE STATE CP PATH=/usr/sbin:/usr/bin:$PATH:$KUBE/bin:$SERVERS/usr/bin KUBECONFIG=$STATE/admin.conf
# Kubernetes's programs have small heaps, and would collect them all the time. With more threads, they spend much on waking them.
[ "${1:-}" = tools ] || export GOGC=400 GOMAXPROCS=1
[ "${1:-}" = tools ] || unset HTTP_PROXY HTTPS_PROXY ALL_PROXY http_proxy https_proxy all_proxy

await() { # await SECONDS CMD…: asks twice a second only, since kubectl is costly
  local end=$((SECONDS + $1)); shift
  until "$@" >/dev/null 2>&1; do [ $SECONDS -lt $end ] || { echo "timeout: $*; the logs are in $STATE" >&2; return 1; }; sleep 0.5; done
}
# The process 1 of a node or of the control plane, if it runs.
init_of() {
  local outer; outer=$(cat "$STATE/$1.pid" 2>/dev/null) && grep -qsF "$HERE/lab/" "/proc/$outer/cmdline" &&
    grep -o '[0-9]\+' "/proc/$outer/task/$outer/children"
}
is_off() { ! init_of "$1"; }
within() { # within NAME CMD…
  local name=$1 init; shift; init=$(init_of "$name") || { echo "$name is not running" >&2; return 1; }
  if [ "$name" = cp ]; then SSL_CERT_FILE=$STATE/ca.crt nsenter -t "$init" -n "$@"
  else nsenter -t "$init" -m -p -u -i -n -C env -i HOME=/root PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin "$@"; fi
}
kubectl() { within cp "$KUBE/bin/kubectl" --cache-dir "$STATE/cache" "$@"; }
# A control group for the node in each hierarchy, below that of the caller.
groups_of() {
  if [ "$(stat -fc %T /sys/fs/cgroup)" = cgroup2fs ]; then echo "/sys/fs/cgroup/$LAB-$1"; return; fi
  while IFS=: read -r _ name path; do name=${name#name=}; echo "/sys/fs/cgroup/${name:-unified}${path%/}/$LAB-$1"; done </proc/self/cgroup
}
boot() {
  groups_of "$1" >"$STATE/$1.groups"
  setsid nsenter --net="/run/netns/$LAB-$1" "$HERE/lab/node.sh" "$1" >>"$STATE/$1.log" 2>&1 </dev/null & echo $! >"$STATE/$1.pid"
  await 90 within "$1" curl -fs 127.0.0.1:10248/healthz
}
power_off() { # With process 1 all others end, and with them their mounts.
  local init; if init=$(init_of "$1"); then kill -9 "$init"; await 60 is_off "$1"; fi
  [ ! -f "$STATE/$1.groups" ] || xargs -I{} find {} -depth -type d -delete <"$STATE/$1.groups" 2>/dev/null || true
}
network() { # The bridge lives in the control plane's namespace, which also routes between the nodes' pods.
  ip netns add "$LAB-cp"; local cp="ip -n $LAB-cp" i
  $cp link set lo up; $cp addr add 10.96.0.1/32 dev lo; $cp addr add 10.96.0.10/32 dev lo
  $cp link add br0 type bridge; $cp addr add $CP/24 dev br0; $cp link set br0 up
  nsenter --net="/run/netns/$LAB-cp" sysctl -qw net.ipv4.ip_forward=1
  for i in $(seq "$1"); do
    ip netns add "$LAB-n$i"; local node="ip -n $LAB-n$i"
    $cp link add "n$i" type veth peer name eth0 netns "$LAB-n$i"; $cp link set "n$i" master br0 up
    $node link set lo up; $node addr add "10.88.0.$((10 + i))/24" dev eth0; $node link set eth0 up; $node route add default via $CP
    $cp route add "10.244.$i.0/24" via "10.88.0.$((10 + i))"
  done
}
kubeconfig() { # kubeconfig FILE USER GROUP
  local token; token=$(openssl rand -hex 16); echo "$token,$2,$2,$3" >>"$STATE/tokens.csv"
  cat >"$STATE/$1.conf" <<Y
{apiVersion: v1, kind: Config, current-context: lab, contexts: [{name: lab, context: {cluster: lab, user: lab}}],
 clusters: [{name: lab, cluster: {server: "https://$CP", certificate-authority-data: $(base64 -w0 "$STATE/ca.crt")}}],
 users: [{name: lab, user: {token: "$token"}}]}
Y
}
credentials() ( # One authority, and one certificate for all servers of the control plane.
  cd "$STATE"; local new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30" i
  $new -subj /CN=lab-ca -keyout ca.key -out ca.crt 2>/dev/null
  $new -subj /CN=lab -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE \
    -addext "subjectAltName=IP:$CP,IP:10.96.0.1,DNS:kubernetes.default.svc,DNS:registry.example" 2>/dev/null
  openssl genrsa -out accounts.key 2048 2>/dev/null
  perl -e 'print "user:", crypt("secret", q($2b$04$) . "." x 22), "\n"' >htpasswd
  kubeconfig admin admin system:masters
  # The last one is for a machine that joins later.
  for i in $(seq $(($1 + 1))); do kubeconfig "n$i" "system:node:n$i" system:nodes; done
)
push() { within cp python3 "$HERE/lab/push.py" "$CP:5000" "$@"; }
base_images() { # pause:1 and busybox:1
  local dir=$STATE/images; mkdir -p "$dir"/{pause,busybox/{bin,etc,tmp}}; chmod 1777 "$dir/busybox/tmp"
  echo 'void _exit(int); int pause(void); void *signal(int, void *); int main(void) { signal(15, _exit); for (;;) pause(); }' |
    gcc -Os -static -s -xc -o "$dir/pause/pause" -
  cp "$(command -v busybox-static || command -v busybox)" "$dir/busybox/bin/busybox"; echo root:x:0:0:root:/:/bin/sh >"$dir/busybox/etc/passwd"
  "$dir/busybox/bin/busybox" --list | grep -vx busybox | xargs -I{} ln -s busybox "$dir/busybox/bin/{}"
  chmod -R a+rX "$dir"; push pause:1 "$dir/pause" -- /pause; push busybox:1 "$dir/busybox"
}

command=${1:-}; shift || true
case $command in
tools) "$HERE/lab/tools.sh" ;;
up) n=${1:-2}; [ ! -e "$STATE" ] || { echo "$LAB is up, or was not taken down" >&2; exit 1; }
  mkdir -p -m 700 "$STATE"; network "$n"; credentials "$n"
  setsid nsenter --net="/run/netns/$LAB-cp" unshare --pid --fork "$HERE/lab/control.sh" >"$STATE/cp.log" 2>&1 </dev/null & echo $! >"$STATE/cp.pid"
  await 20 within cp curl -fs --noproxy '*' --cacert "$STATE/ca.crt" "https://$CP:5000/v2/"; base_images
  for i in $(seq "$n"); do "$HERE/lab/disk.sh" "$i"; boot "n$i"; done
  for i in $(seq "$n"); do await 60 kubectl get node "n$i"; done
  [ "$n" = 0 ] || kubectl wait --for=condition=Ready --timeout=120s node --all
  await 60 kubectl get serviceaccount default ;;
down) for file in "$STATE"/n*.pid "$STATE/cp.pid"; do [ ! -f "$file" ] || power_off "$(basename "$file" .pid)"; done
  for name in $(ip netns ls | grep -oE "^$LAB-(cp|n[0-9]+)\b"); do ip netns del "$name"; done
  rm -rf --one-file-system "$STATE" ;;
reboot) within "$1" systemctl reboot 2>/dev/null || true; await 200 is_off "$1"; power_off "$1"; boot "$1" ;;
replace) power_off "$1"; kubectl delete node "$1"; rm -r "$STATE/$1".{disk,root}
  # The network outlasts the node, with the bridge and rules of its pods.
  ip -n "$LAB-$1" link delete cni0 2>/dev/null || true
  "$HERE/lab/disk.sh" "${1#n}"; boot "$1"; await 60 kubectl get node "$1" ;;
crash) power_off "$1"; boot "$1" ;;
kubectl) kubectl "$@" ;;
helm) HELM_CACHE_HOME=$STATE/cache HELM_CONFIG_HOME=$STATE/cache within cp "${HELM:-$KUBE/bin/helm}" "$@" ;;
exec) within "$@" ;;
push) push "$@" ;;
*) sed -n '2,15s/^# //p' "$0"; exit 2 ;;
esac
