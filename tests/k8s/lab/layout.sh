#!/bin/bash
# layout.sh LAYOUT: turns the files of a node with kubeadm's layout, in the current directory, into an imitation of another.
# Each follows its original in who writes which file and when, and in which unit runs what.
set -eu
units=etc/systemd/system

# starts_kubelet FLAGS: the unit has only a variable, and its command has more than one line.
starts_kubelet() {
  mkdir -p etc/default
  echo "KUBELET_FLAGS=--kubeconfig /etc/kubernetes/kubeconfig $1" >etc/default/kubelet
  echo 'KUBELET_LABELS=lab=yes,pool=one' >>etc/default/kubelet
  sed -i /^ExecStart/d $units/kubelet.service
  cat >>$units/kubelet.service <<'E'
EnvironmentFile=/etc/default/kubelet
ExecStart=/usr/local/bin/kubelet \
  --node-labels="${KUBELET_LABELS}" \
  $KUBELET_FLAGS
E
}

# as_json: converts kubelet's YAML, which has one key in each line and no quotes. Sorted, its kind is not at the top.
as_json() {
  python3 -c 'import json, re, sys
quoted = lambda word: word[0] if re.fullmatch(r"true|false|\d+", word[0]) else json.dumps(word[0])
entries = re.sub(r"[\w./-]+", quoted, ",".join(sys.stdin))
print(json.dumps(json.loads("{" + entries + "}"), indent=4, sort_keys=True), end="")'
}

# regenerates AFTER KUBELET-FILE: at each boot a unit writes both files, and then starts both services.
regenerates() {
  mkdir -p etc/generator
  cp etc/containerd/config.toml "$2" etc/generator/
  rm $units/lab.target.wants/kubelet.service
  cat >$units/generator.service <<E
[Unit]
After=$1
[Service]
Type=oneshot
ExecStart=cp /etc/generator/config.toml /etc/containerd/
ExecStart=cp /etc/generator/${2##*/} /$2
ExecStart=systemctl restart containerd
ExecStart=systemctl restart kubelet
E
  ln -s ../generator.service $units/lab.target.wants/
}

# one_unit UNIT TYPE ARGUMENTS
one_unit() {
  rm $units/{,lab.target.wants/}{containerd,kubelet}.service
  mkdir -p etc/generator
  mv etc/containerd/config.toml etc/kubernetes/kubelet.yaml etc/generator/
  install "$(dirname "$0")/distribution.py" usr.local/bin/distribution
  printf '%s\n' [Unit] StartLimitIntervalSec=0 [Service] Restart=always RestartSec=5 Delegate=yes KillMode=process TasksMax=infinity \
    "Type=$2" "ExecStart=/usr/local/bin/distribution $3" >"$units/$1.service"
  ln -s "../$1.service" $units/lab.target.wants/
}

# snap_daemon NAME AFTER SERVICE-LINE...
snap_daemon() {
  printf '%s\n' [Unit] "After=$2" StartLimitIntervalSec=0 [Service] Restart=always RestartSec=1 "${@:3}" >"$units/snap.microk8s.daemon-$1.service"
  ln -s "../snap.microk8s.daemon-$1.service" $units/lab.target.wants/
}

case $1 in
  kubeadm) ;;
  stock | native)
    # With this key, CRI does not pull through the transfer service, which alone asks verifiers.
    sed -i /discard_unpacked_layers/d etc/containerd/config.toml
    # That service unpacks only for overlayfs, unless it is told otherwise.
    [ "$1" = stock ] || sed -Ei -e '/(containerd|images")\]$/a\  snapshotter = "native"' \
      -e '/images"\]$/a\  use_local_image_pull = true' etc/containerd/config.toml
    install -D /dev/stdin opt/containerd/image-verifier/bin/names <<'E'
#!/bin/sh
case "$*" in *forbidden*) echo "the verifier forbids this name"; exit 1 ;; esac
E
    ;;
  kind)
    # kubernetes-sigs/kind, below images/base/files/etc: containerd/config.toml names overlayfs, and has a proxy plugin and no
    # config_path. systemd/system/kubelet.service.d/10-kubeadm.conf passes kubelet's file in a variable.
    sed -i '/registry\]$/d; /config_path/d; /cri.v1.images/,+1d; /containerd\]$/a\  snapshotter = "overlayfs"' etc/containerd/config.toml
    # Nothing listens there.
    printf '%s\n' [proxy_plugins] '[proxy_plugins."fuse-overlayfs"]' 'type = "snapshot"' 'address = "/run/fuse-overlayfs.sock"' >>etc/containerd/config.toml
    starts_kubelet --config=/etc/kubernetes/kubelet.yaml ;;
  eks)
    # awslabs/amazon-eks-ami: nodeadm/internal/containerd/config.template.toml has two directories of hosts, and
    # nodeadm/internal/kubelet/config.go writes kubelet's files. Below templates/al2023/runtime/rootfs/etc/systemd/system,
    # nodeadm-config.service writes at each boot, and nodeadm-run.service then starts the services.
    # Not imitated: kubelet.service there requires containerd.service, and so restarts with it.
    sed -i 's|certs.d"|certs.d:/etc/docker/certs.d"|' etc/containerd/config.toml
    config=etc/kubernetes/kubelet/config.json
    mkdir -p $config.d
    as_json <etc/kubernetes/kubelet.yaml >$config
    head -2 etc/kubernetes/kubelet.yaml | as_json >$config.d/40-nodeadm.conf
    rm etc/kubernetes/kubelet.yaml
    starts_kubelet "--config /$config --config-dir /$config.d"
    rm $units/lab.target.wants/containerd.service
    regenerates '' $config ;;
  gke)
    # GKE's public relative is cluster/gce/gci in kubernetes/kubernetes. The units of node.yaml run configure.sh, which downloads
    # kubelet's file, and configure-helper.sh, which writes containerd's, with registry.mirrors, and restarts it.
    # Not imitated: that script also writes kubelet.service anew.
    sed -i '/registry\]$/d; /config_path/d; /^version/a required_plugins = ["io.containerd.grpc.v1.cri"]' etc/containerd/config.toml
    printf '%s\n' '[plugins."io.containerd.grpc.v1.cri".registry.mirrors."docker.io"]' '  endpoint = ["https://mirror.example"]' >>etc/containerd/config.toml
    # What the installer asks of an operator who wants mirror.plainImages there.
    mkdir -p etc/containerd/certs.d/docker.io
    echo '[host."https://mirror.example"]' >etc/containerd/certs.d/docker.io/hosts.toml
    starts_kubelet '--config /etc/kubernetes/kubelet.yaml'
    regenerates containerd.service etc/kubernetes/kubelet.yaml ;;
  aks)
    # Azure/AgentBaker: parts/linux/cloud-init/artifacts/kubelet.service takes its flags from /etc/default/kubelet, and a file
    # for kubelet is optional. aks-node-controller/parser/templates/containerd.toml.gtpl sets config_path.
    rm etc/kubernetes/kubelet.yaml
    starts_kubelet "--cluster-dns=10.96.0.10 --cluster-domain=cluster.local --fail-swap-on=false --oom-score-adj=0 \
      --feature-gates=KubeletInUserNamespace=true --make-iptables-util-chains=false" ;;
  k3s)
    # k3s-io/k3s: k3s.service is the unit, and pkg/daemons/agent/agent.go starts kubelet.
    # No process is named kubelet there.
    mv usr.local/bin/{kubelet,k3s-agent}
    one_unit k3s-agent notify k3s
    # A release that imports no drop-ins.
    touch etc/generator/early ;;
  # rancher/rke2: bundle/lib/systemd/system/rke2-agent.service is the unit, and pkg/podexecutor/staticpod.go runs kubelet as a child.
  rke2) one_unit rke2-agent notify rke2 ;;
  # k0sproject/k0s: the unit of pkg/install/linux_systemd.go has no Type, and escapes each argument.
  k0s) one_unit k0sworker simple 'k0s --kubelet-extra-args=--max-pods=99\x20--node-labels=lab=yes' ;;
  microk8s)
    # canonical/microk8s: snap/snapcraft.yaml names the units. Below microk8s-resources, default-args has the files of flags, and
    # wrappers/run-containerd-with-args fills the template in at each start. No process is named kubelet.
    data=/var/snap/microk8s/1/args common=/var/snap/microk8s/common
    mkdir -p .$data .$common/run
    sed '/cri.v1.images/,+1d; /containerd\]$/a\  snapshotter = "${SNAPSHOTTER}"' etc/containerd/config.toml | sed "s|/etc/containerd|$data|" >.$data/containerd-template.toml
    rm etc/containerd/config.toml $units/{,lab.target.wants/}{containerd,kubelet}.service
    printf '%s\n' --config=/etc/kubernetes/kubelet.yaml --kubeconfig=/etc/kubernetes/kubeconfig \
      --container-runtime-endpoint=$common/run/containerd.sock >.$data/kubelet
    mv usr.local/bin/{kubelet,within}
    install /dev/stdin usr.local/bin/kubelite <<'E'
#!/bin/bash
within $(<"${1#--kubelet-args-file=}") &
wait $!
E
    install /dev/stdin usr.local/bin/run-containerd-with-args <<E
#!/bin/bash
sed 's@\${SNAPSHOTTER}@overlayfs@' $data/containerd-template.toml >$data/containerd.toml
exec containerd --config $data/containerd.toml --root $common/var/lib/containerd --state /run/containerd --address $common/run/containerd.sock
E
    snap_daemon containerd '' Type=notify KillMode=process Delegate=yes ExecStart=/usr/local/bin/run-containerd-with-args
    snap_daemon kubelite snap.microk8s.daemon-containerd.service "ExecStart=/usr/local/bin/kubelite --kubelet-args-file=$data/kubelet" ;;
  *) echo "no layout $1" >&2; exit 1 ;;
esac
