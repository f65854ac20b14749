#!/bin/bash
# Fetches the lab's programs into $K8S_TOOLS, unless they are there. Nothing is installed on the machine.
#   kube/bin                 Kubernetes 1.34, etcd, CoreDNS, Helm and runc: conda-forge's packages, with micromamba
#   roots/{1.7,2.1}/usr/bin  containerd: the packages of Debian's trixie and sid, from the mirror that apt uses here
set -euo pipefail

if [ ! -x "$KUBE/bin/kubelet" ]; then
  command -v micromamba >/dev/null || { echo "install micromamba, or set K8S_TOOLS to a directory as $0 describes it" >&2; exit 1; }
  micromamba create -y -q -p "$KUBE" -c conda-forge kubernetes-{server,node,client}=1.34 kubernetes-helm etcd coredns runc
fi

for pair in 1.7=trixie 2.1=sid; do
  root=$K8S_TOOLS/roots/${pair%=*} suite=${pair#*=}
  [ ! -x "$root/usr/bin/containerd" ] || continue
  "$(dirname "$0")/../../../systemd/package/unpack.sh" "$suite" "$(dpkg --print-architecture)" "$root" containerd
  # sid moves on to later versions.
  "$root/usr/bin/containerd" --version
done
