# The machine `kubernetes` of run.sh: a node as kubeadm sets it up today. It is n1 of a lab whose control plane is not emulated.

export K8S_STATE=$work/k8s K8S_TOOLS=${K8S_TOOLS:-$built/k8s-tools} SERVERS=$built/servers
SHOAL_PROGRAMS=$programs CTD= LAYOUTS= PATIENCE=600
for file in checks fixtures scenes layouts; do source "$repository/tests/k8s/$file.sh"; done
address=10.88.0.11 shell_port=2222

# on n1 SCRIPT: runs it through the machine's shell, which prints the status last.
on() {
  local request answer
  request=$(printf 'bash -euo pipefail -c %q </dev/null 2>&1; printf "status $?"; exit' "$2")
  answer=$(lab exec cp timeout $PATIENCE bash -c 'exec 3<>"$0"; echo "$1" >&3; cat <&3' "/dev/tcp/$address/$shell_port" "$request") || return
  printf %s "${answer%status *}"
  [ "${answer##*status }" = 0 ]
}

# node_tree DIR: the files that the step `join` adds to Debian's.
node_tree() (
  mkdir -p "$1"/{usr/local/bin,etc/{containerd,cni/net.d,kubernetes,modules-load.d,ssl/certs,systemd/system}}
  cd "$1"
  cp "$K8S_TOOLS"/kube/bin/{kubelet,kube-proxy} /bin/busybox usr/local/bin/
  cp "$K8S_STATE/ca.crt" etc/ssl/certs/ca-certificates.crt
  cp "$K8S_STATE/n1.conf" etc/kubernetes/kubeconfig
  cp "$K8S_STATE/admin.conf" etc/kubernetes/proxy.conf
  echo n1 >etc/hostname
  echo 'nameserver 10.88.0.1' >etc/resolv.conf
  printf '%s\n' overlay br_netfilter nf_conntrack virtio_net >etc/modules-load.d/kubernetes.conf
  cat >etc/cni/net.d/lab.conflist <<E
{"cniVersion": "1.0.0", "name": "lab", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
  "ipam": {"type": "host-local", "subnet": "10.244.1.0/24", "dataDir": "/run/cni-ipam"}}]}
E
  cat >etc/containerd/config.toml <<E
version = 3
[plugins."io.containerd.cri.v1.images".pinned_images]
  sandbox = "$registry/pause:1"
[plugins."io.containerd.cri.v1.runtime".cni]
  bin_dirs = ["/usr/lib/cni"]
[plugins."io.containerd.cri.v1.runtime".containerd.runtimes.runc]
  runtime_type = "io.containerd.runc.v2"
  options = {SystemdCgroup = true}
E
  cat >etc/kubernetes/kubelet.yaml <<E
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupDriver: systemd
clusterDNS: [10.96.0.10]
clusterDomain: cluster.local
E
  # unit NAME AFTER SERVICE-LINE...
  unit() { printf '%s\n' [Unit] "After=$2" [Service] "${@:3}" [Install] WantedBy=multi-user.target >"etc/systemd/system/$1.service"; }
  unit network systemd-modules-load.service Type=oneshot \
    "ExecStart=/bin/sh -ec 'ip address add $address/24 dev eth0; ip link set eth0 up; ip route add default via 10.88.0.1'"
  unit shell network.service Environment=HOME=/root "ExecStart=/usr/local/bin/busybox nc -ll -p $shell_port -e /bin/bash"
  unit kubelet 'network.service containerd.service' Restart=always RestartSec=10 \
    'ExecStart=/usr/local/bin/kubelet --config /etc/kubernetes/kubelet.yaml --kubeconfig /etc/kubernetes/kubeconfig'
  unit kube-proxy network.service Restart=always RestartSec=10 \
    'ExecStart=/usr/local/bin/kube-proxy --kubeconfig /etc/kubernetes/proxy.conf --cluster-cidr 10.244.0.0/16'
)

# The machine ends with the lab, or when it reboots.
power_on() {
  local qemu log
  emulator 6.12 node security=selinux enforcing=1 net.ifnames=0
  lab exec cp timeout 7200 "${qemu[@]}" -smp 2 -pidfile "$work/qemu.pid" -nic tap,ifname=n1,script=no,model=virtio-net-pci 2>"$logs/qemu.log" &
  await on n1 'curl -fs 127.0.0.1:10248/healthz'
}

join_lab() {
  nodes=()
  lab tools
  prepare
  nodes=(n1)
  lab exec cp sh -ec "ip tuntap add n1 mode tap; ip link set n1 master br0 up; ip route add 10.244.1.0/24 via $address"
  node_tree "$work/lab/node"
  lab_disk
  boot 6.12 join security=selinux enforcing=0
  power_on
  await kubectl wait --for=condition=Ready node/n1
  labels=$(labels_of_settings)
  cd "$K8S_STATE/work"
  node_files >"$K8S_STATE/prepared"
}

labels_of_settings() { on n1 'stat -c %C /etc/containerd/config.toml /etc/kubernetes/kubelet.yaml'; }

# leave STATUS
leave() {
  [ "$1" = 0 ] || diagnose || true
  [ ! -e "$work/qemu.pid" ] || { kill "$(<"$work/qemu.pid")"; wait; }
  lab down
}

# timed STEP
timed() { local start=$SECONDS; "$1"; note "$1: $((SECONDS - start)) s"; }

life_of_a_node() {
  trap '[[ $- != *e* ]] || echo "failed: $BASH_COMMAND, in ${FUNCNAME[*]}" >&2' ERR; set -E
  for step in installs runs_pods outlasts_restarts reboots upgrades keeps_only_the_mirror is_left_clean; do timed $step; done
}

installs() {
  local before
  same 'cgroup2fs Enforcing' "$(on n1 'echo $(stat -fc %T /sys/fs/cgroup) $(getenforce)')"
  app old:1 1; deploy old "$registry/old:1" "$idle"
  says 'kubepods.*\.slice/cri-containerd-.*\.scope' on n1 'cat /proc/$(pgrep -nx sleep)/cgroup'
  before=$(containers_of old)
  page start/kubernetes Install 2 >/dev/null
  PASSWORD=secret page start/kubernetes Install 3
  rolled_out
  await has_containers old "$before"
  says :bin_t: on n1 'stat -c %C /usr/local/bin/shoal-node'
  lacks chcon installer_log n1
  same "$labels" "$(labels_of_settings)"
  helm test shoal -n shoal --logs
  await says "refused .*/old:1 .*smaller" page start/kubernetes 'See it start lazily' 2
  kubectl delete deployment old
}

runs_pods() {
  PASSWORD=secret page guides/registries 'On Kubernetes' 1
  lazy reader 32 "$private"
  deploy reader "$private/reader:1-nydus" "$idle" 'imagePullSecrets: [{name: pull}]'
  [ "$(egress reader 5001)" -lt $((16 << 20)) ]
  app plain:1 4; once n1 "$registry/plain:1"
  [ "$(metric n1 served_bytes_total)" -ge $((4 << 20)) ]
}

# After each restart the container reads a part that it has not read before.
outlasts_restarts() {
  local before part=0 restart
  before=$(containers_of reader)
  for restart in 'systemctl restart '{nydus-snapshotter,containerd,kubelet} 'pkill -KILL -x '{nydusd,nydus-p2p}; do
    on n1 "$restart"
    await on n1 'curl -fs 127.0.0.1:10248/healthz'
    await kubectl exec deployment/reader -- true
    kubectl exec deployment/reader -- dd if=/data of=/dev/null bs=4k count=1 skip=$((part += 1500)) status=none
  done
  rolled_out
  await has_containers reader "$before"
}

reboots() {
  on n1 'systemd-run --on-active=1 systemctl reboot'
  await test ! -e "$work/qemu.pid"
  power_on
  await intact deployment/reader
  await is_one_cluster; rolled_out
  lazy second 4 "$private"; once n1 "$private/second:1-nydus" 'imagePullSecrets: [{name: pull}]'
}

upgrades() {
  local before
  before=$(containers_of reader; pids containerd kubelet)
  push_next_release
  page guides/upgrade 'On Kubernetes' 1; rolled_out
  await runs_commit feedfacefeedface
  intact deployment/reader
  same "$before" "$(containers_of reader; pids containerd kubelet)"
  await is_healthy n1
}

# systemd then runs a program of the chart's own directory.
keeps_only_the_mirror() {
  chart --set snapshotter.enabled=false
  says :bin_t: on n1 'find /var/lib/shoal-chart -type f -name "shoal-node*" -printf "%Z\n"'
}

is_left_clean() {
  uninstalled
  once n1 "$registry/plain:1"
}
