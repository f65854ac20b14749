#!/bin/bash
# disk.sh I: makes the disk of lab.sh's node I, an ext4 image with its /etc and /usr/local. The rest of /usr comes at boot.
set -eu; umask 022; name=n$1; root=$STATE/$name.root
mkdir -p "$root"/{dev,proc,sys,run,tmp,root,usr,.usr/{scratch,upper},usr.local/{bin,lib},var/{lib,log/journal,tmp}} \
  "$root"/etc/{containerd,cni/net.d,kubernetes,ssl/certs,systemd/system/lab.target.wants}
cd "$root"
ln -s usr/{bin,sbin,lib,lib64} .; ln -s ../run var/run
cp -a /etc/{passwd,group,nsswitch.conf,ld.so.cache,alternatives,os-release,protocols} etc/
openssl rand -hex 16 >etc/machine-id; echo "$name" >etc/hostname; echo "127.0.0.1 localhost" >etc/hosts; echo "nameserver $CP" >etc/resolv.conf
cp "$STATE/ca.crt" etc/ssl/certs/ca-certificates.crt; cp "$STATE/$name.conf" etc/kubernetes/kubeconfig
cp "$STATE/admin.conf" etc/kubernetes/proxy.conf

cat >etc/cni/net.d/lab.conflist <<E
{"cniVersion": "1.0.0", "name": "lab", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
  "ipam": {"type": "host-local", "subnet": "10.244.$1.0/24", "dataDir": "/run/cni-ipam"}}]}
E
# Version 2 suits containerd 1.7 and 2.x.
cat >etc/containerd/config.toml <<E
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "$CP:5000/pause:1"
  disable_apparmor = true
  restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".containerd]
  discard_unpacked_layers = ${DISCARD:-false}
[plugins."io.containerd.cri.v1.images"]
  discard_unpacked_layers = ${DISCARD:-false}
[plugins."io.containerd.grpc.v1.cri".registry]
  config_path = "/etc/containerd/certs.d"
[plugins."io.containerd.grpc.v1.cri".cni]
  bin_dir = "/usr/lib/cni"
E
# KubeletInUserNamespace: go on although the limits of the machine cannot be set.
cat >etc/kubernetes/kubelet.yaml <<E
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [10.96.0.10]
clusterDomain: cluster.local
failSwapOn: false
featureGates: {KubeletInUserNamespace: true, ImageVolume: true}
makeIPTablesUtilChains: false
oomScoreAdj: 0
imageMinimumGCAge: 1s
evictionPressureTransitionPeriod: 10s
E

cd etc/systemd/system
unit() { # unit NAME AFTER SERVICE-LINE…
  printf '%s\n' [Unit] "After=$2" StartLimitIntervalSec=0 [Service] Restart=always RestartSec=1 "${@:3}" >"$1.service"
  ln -s "../$1.service" lab.target.wants/
}
unit containerd "" Type=notify Delegate=yes KillMode=process TasksMax=infinity ExecStart=/usr/local/bin/containerd
unit kubelet containerd.service "ExecStart=/usr/local/bin/kubelet --config /etc/kubernetes/kubelet.yaml --kubeconfig /etc/kubernetes/kubeconfig"
# The zeros leave the settings of this machine's kernel alone.
unit kube-proxy "" "ExecStart=/usr/local/bin/kube-proxy --kubeconfig /etc/kubernetes/proxy.conf --proxy-mode iptables --cluster-cidr 10.244.0.0/16 \
  --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0 --oom-score-adj 0"
# Only the journal, and what is enabled on the node: none of the services that this machine has installed.
printf '%s\n' [Unit] "Wants=multi-user.target" >lab.target
printf '%s\n' [Unit] DefaultDependencies=no "Wants=systemd-journald.service systemd-journal-flush.service" >sysinit.target
for link in /lib/systemd/system/{sysinit,multi-user,sockets,timers,local-fs}.target.wants/*; do
  case ${link##*/} in systemd-journald.s* | systemd-journald-dev-log.socket | systemd-journal-flush.service | '*') ;; *) ln -sf /dev/null "${link##*/}" ;; esac
done
printf '[Journal]\nReadKMsg=no\nAudit=\nSystemMaxUse=64M\n' >../journald.conf
printf '[Manager]\nDefaultTimeoutStopSec=15s\nDefaultEnvironment=GOGC=%s GOMAXPROCS=%s\n' "$GOGC" "$GOMAXPROCS" >../system.conf

cp "$CTD_BIN"/{containerd,containerd-shim-runc-v2,ctr} "$root/usr.local/bin/"
ln -s "$KUBE"/bin/{runc,kubelet,kube-proxy} "$root/usr.local/bin/"
read -ra layouts <<<"${LAYOUTS:-}"
cd "$root"; "$(dirname "$0")/layout.sh" "${layouts[$1 - 1]:-kubeadm}"
mkfs.ext4 -q -m 0 -E lazy_itable_init=1,lazy_journal_init=1 -d "$root" "$STATE/$name.disk" "${DISK:-4G}" >/dev/null
rm -rf "$root"; mkdir "$root"
