#!/bin/bash
# Fetches the lab's programs into $K8S_TOOLS, unless they are there. Nothing is installed on the machine.
#   kube/bin                     Kubernetes 1.34, etcd, CoreDNS, Helm, runc and Prometheus: conda-forge's packages, with micromamba
#   helm3/bin                    Helm 3, likewise
#   roots/{1.7,2.1,2.4}/usr/bin  containerd: see `tests/setup.sh containerds`
set -euo pipefail

# from_conda DIR PACKAGE...
from_conda() {
  command -v micromamba >/dev/null || { echo "install micromamba, or set K8S_TOOLS to a directory as $0 describes it" >&2; exit 1; }
  micromamba create -y -q --override-channels -c conda-forge -p "$@"
}
[ -x "$KUBE/bin/kubelet" ] || from_conda "$KUBE" kubernetes-{server,node,client}=1.34 kubernetes-helm etcd coredns runc
command -v prometheus >/dev/null || micromamba install -y -q --override-channels -c conda-forge -p "$KUBE" prometheus
[ -x "$K8S_TOOLS/helm3/bin/helm" ] || from_conda "$K8S_TOOLS/helm3" kubernetes-helm=3
"$(dirname "$0")/../../setup.sh" containerds >/dev/null
