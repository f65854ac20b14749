#!/usr/bin/env bash
# setup.sh [PURPOSE]: provides what is missing for `build`, `packages`, `demo` or `tests`, which is the default. `viewers` adds Chromium
# and Prometheus to the last, `vm` the emulators, `machines` what the package depends on, and `bench` nginx.
# setup/system.sh says what that changes on the machine.
#
# `setup.sh clients` also installs the Python clients that tests of sources run, from the machine's index into
# $XDG_CACHE_HOME/shoal-clients (~/.cache/shoal-clients), and conda-forge's Helm. `setup.sh helm` installs only that.
# `setup.sh s3` installs conda-forge's SeaweedFS there, unless `weed` is on PATH, and prints the program's directory.
# `setup.sh engines` unpacks Debian's Docker, podman and RootlessKit there, and prints their directory.
# `setup.sh checkers` installs the tools of `make check`. `setup.sh llama` installs conda-forge's llama.cpp, and prints its directory.
#
# `setup.sh containerds [VERSION]` only installs the missing ones of containerd 1.7, 2.1 and 2.4 into $K8S_TOOLS/roots/VERSION/usr/bin
# (k8s-tools in the target directory), and prints the paths of the three programs with colons between them.
set -euo pipefail

if [ "${1:-}" = containerds ]; then
  repository=$(dirname "$0")/..
  roots=$(realpath -m "${K8S_TOOLS:-${CARGO_TARGET_DIR:-$repository/target}/k8s-tools}/roots")
  from_debian() { "$repository/systemd/package/unpack.sh" "$1" "$(dpkg --print-architecture)" "$2" containerd; }
  from_module() {
    command -v go >/dev/null || { echo "setup: containerd $1 needs a current Go on PATH, such as conda-forge's" >&2; exit 1; }
    CGO_ENABLED=0 GOBIN=$2/usr/bin go install -tags no_btrfs github.com/containerd/containerd/v2/cmd/{containerd,ctr,containerd-shim-runc-v2}@"$1"
  }
  programs=()
  for version in ${2:-1.7 2.1 2.4}; do
    bin=$roots/$version/usr/bin
    if [[ ! -x $bin/containerd || ! -x $bin/ctr || ! -x $bin/containerd-shim-runc-v2 ]]; then
      case $version in
        1.7) from_debian trixie "$roots/$version" ;;
        2.1) from_debian sid "$roots/$version" ;;
        # Neither Debian nor conda-forge has it.
        2.4) from_module v2.4.4 "$roots/$version" ;;
      esac
      # sid moves on to later versions.
      "$bin/containerd" --version
    fi >&2
    programs+=("$bin/containerd")
  done
  (IFS=:; echo "${programs[*]}")
  exit 0
fi

if [ "${1:-}" = engines ]; then
  engines=${XDG_CACHE_HOME:-$HOME/.cache}/shoal-clients/engines
  if [ ! -d "$engines" ]; then
    from_debian() { "$(dirname "$0")/../systemd/package/unpack.sh" "$1" "$(dpkg --print-architecture)" "$engines.new" "${@:2}" >&2; }
    rm -rf "$engines.new"
    from_debian bookworm podman conmon golang-github-containers-{common,image} libsubid4 uidmap rootlesskit slirp4netns libslirp0 libglib2.0-0
    # Debian 12's own Docker has no containerd image store.
    from_debian sid docker.io docker-cli docker-buildx containerd
    mv "$engines.new" "$engines"
  fi
  echo "$engines"
  exit 0
fi

if [ "${1:-}" = checkers ]; then
  checkers=${XDG_CACHE_HOME:-$HOME/.cache}/shoal-clients/checkers
  # Without micromamba, `make check` says what it skips.
  if [ ! -x "$checkers/bin/actionlint" ] && command -v micromamba >/dev/null; then
    micromamba create -y -q -p "$checkers" --override-channels -c conda-forge actionlint cargo-deny cargo-machete typos
  fi
  exit 0
fi

if [ "${1:-}" = s3 ]; then
  server=${XDG_CACHE_HOME:-$HOME/.cache}/shoal-clients/seaweedfs
  weed=$(command -v weed || echo "$server/bin/weed")
  if [ ! -x "$weed" ]; then
    command -v micromamba >/dev/null || { echo "setup: install micromamba, or put SeaweedFS's weed on PATH" >&2; exit 1; }
    micromamba create -y -q -p "$server" --override-channels -c conda-forge seaweedfs=4.18 >&2
  fi
  dirname "$weed"
  exit 0
fi

if [ "${1:-}" = llama ]; then
  llama=${XDG_CACHE_HOME:-$HOME/.cache}/shoal-clients/llama
  if [ ! -x "$llama/bin/llama-server" ]; then
    command -v micromamba >/dev/null || { echo "setup: llama.cpp needs micromamba" >&2; exit 1; }
    micromamba create -y -q -p "$llama" --override-channels -c conda-forge 'llama.cpp=9222=cpu*' >&2
  fi
  echo "$llama"
  exit 0
fi

if [ "${1:-}" = helm ]; then
  helm=${XDG_CACHE_HOME:-$HOME/.cache}/shoal-clients/helm
  # Debian 12 has no Helm. Without micromamba, the tests of the chart say that they are skipped.
  if ! command -v helm >/dev/null && [ ! -x "$helm/bin/helm" ] && command -v micromamba >/dev/null; then
    echo "setup: installing Helm into $helm"
    micromamba create -y -q -p "$helm" --override-channels -c conda-forge kubernetes-helm
  fi
  exit 0
fi

if [ "${1:-}" = clients ]; then
  "$0"
  current=(pip==26.3.1 uv==0.13.15 huggingface_hub==2.8.0 transformers==5.27.1)
  old=(huggingface_hub==0.36.2)
  clients=${XDG_CACHE_HOME:-$HOME/.cache}/shoal-clients
  mkdir -p "$clients"
  exec 9>"$clients/lock"
  flock 9
  "$0" helm
  [ "$(cat "$clients/versions" 2>/dev/null)" = "${current[*]} ${old[*]}" ] && exit 0
  echo "setup: installing ${current[*]} and ${old[*]}"
  rm -rf "$clients"/{versions,current,old}
  /usr/bin/python3 -m venv "$clients/current"
  /usr/bin/python3 -m venv --without-pip "$clients/old"
  "$clients/current/bin/pip" install --quiet "${current[1]}"
  # uv is several times faster, but does not read pip's settings.
  index=${PIP_INDEX_URL:-$("$clients/current/bin/pip" config get global.index-url 2>/dev/null || true)}
  install() { "$clients/current/bin/uv" pip install --quiet --no-cache ${index:+--default-index "$index"} --python "$@"; }
  install "$clients/current" "${current[@]}"
  install "$clients/old" "${old[@]}"
  echo "${current[*]} ${old[*]}" >"$clients/versions"
  exit 0
fi

exec "$(dirname "$0")/setup/system.sh" "${1:-tests}"
