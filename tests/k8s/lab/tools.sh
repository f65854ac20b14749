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
  root=$K8S_TOOLS/roots/${pair%=*} suite=${pair#*=} apt=$K8S_TOOLS/apt
  [ ! -x "$root/usr/bin/containerd" ] || continue
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
  [ -n "$mirror" ] || { echo "apt knows no Debian mirror: run apt-get update" >&2; exit 1; }
  mkdir -p "$apt"/{lists,cache/archives}/partial "$root"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" >"$apt/sources.list"
  options=(-qq -o Dir::Etc::sourcelist="$apt/sources.list" -o Dir::Etc::sourceparts=/dev/null -o Dir::State::lists="$apt/lists"
    -o Dir::Cache="$apt/cache" -o APT::Sandbox::User=root)
  apt-get "${options[@]}" update
  (cd "$apt" && apt-get "${options[@]}" download "containerd/$suite")
  dpkg -x "$apt"/containerd_*.deb "$root"
  rm -rf "$apt"
  # sid moves on to later versions.
  "$root/usr/bin/containerd" --version
done
