#!/usr/bin/env bash
# run.sh [SCENE...]: tests the Helm chart on the Kubernetes of lab.sh, whose nodes discard unpacked layers. Needs root.
#
# Without arguments: all scenes on containerd 2.4, then install, rollout, uninstall and those of one unit on 1.7, and verifier on 2.1.
# Each scene installs the chart if it needs it. Variables, besides those of lab.sh:
#   SHOAL_PROGRAMS=DIR  these binaries instead of a debug build
#   SHOAL_RELEASED_PROGRAMS=DIR  those of a148f01, which the scene `released` otherwise builds
#   SHOAL_KEEP=1        leave the lab up. The next run uses it as it is, unless a scene has failed, and `lab.sh down` ends it
set -euo pipefail
cd "$(dirname "$0")/../.."
repository=$PWD
export K8S_STATE=${K8S_STATE:-/tmp/shoal-k8s} DISCARD=true
K8S_TOOLS=$(realpath -m "${K8S_TOOLS:-${CARGO_TARGET_DIR:-target}/k8s-tools}")
source tests/k8s/fixtures.sh
source tests/k8s/scenes.sh
source tests/k8s/delivery.sh
source tests/k8s/layouts.sh
source tests/k8s/harmless.sh

all=(install rollout private convert pods upgrade reboot crash values wrong_values drift sources models plain signed preheat rotation
  providers collection pressure uninstall broken retire_reboot data_disk lost_hook node_down mirror_only untouched_containerd reinstall
  stale_hook dns_down strict_cluster read_only released kind regenerated regenerated_mirror
  flags_only one_unit one_unit_upgrade fallback templates wiped restarts taint rendered rendered_upgrade argo_cd
  helm_3 verifier verifier_upgrade other_snapshotter)
for scene; do [[ " ${all[*]} " = *" $scene "* ]] || fail "no scene $scene; there are: ${all[*]}"; done

if [ -z "${SHOAL_PROGRAMS:-}" ]; then
  # The build of `make test`, which has the programs too. Without the tests, dependencies would have other features.
  cargo test --workspace --locked --tests --no-run --quiet
  SHOAL_PROGRAMS=${CARGO_TARGET_DIR:-target}/debug
fi
SHOAL_PROGRAMS=$(realpath "$SHOAL_PROGRAMS")
lab tools
# The manual's blocks that have run. The list outlasts the labs, of which a run has several.
blocks_run=$(mktemp)
trap 'rm "$blocks_run"; [ -n "${SHOAL_KEEP:-}" ] || lab down' EXIT

failed=0
# play CONTAINERD SCENE...
play() {
  local scene status start
  export CTD=$1
  for scene in "${@:2}"; do
    export LAYOUTS=${layouts[$scene]:-kubeadm kubeadm kubeadm}
    mapfile -t nodes < <(seq -f n%g "$(wc -w <<<"$LAYOUTS")")
    [[ -e $K8S_STATE/prepared && $(<"$K8S_STATE/layouts") = "$LAYOUTS" ]] || { lab down; prepare; }
    start=$SECONDS
    # Not as a condition, in which bash would ignore the scene's failed commands.
    set +e
    (set -eE; trap 'echo "failed: $BASH_COMMAND, in ${FUNCNAME[*]}, lines $LINENO ${BASH_LINENO[*]}" >&2' ERR; cd "$K8S_STATE/work"; "scene_$scene")
    status=$?
    set -e
    # A failed scene leaves pods and settings behind, so the next one gets a new lab.
    [ $status = 0 ] || { failed=1; diagnose || true; rm -f "$K8S_STATE/prepared"; }
    echo "scene $scene on containerd $CTD: $([ $status = 0 ] && echo green || echo FAILED), $((SECONDS - start)) s"
  done
}

if [ $# -gt 0 ]; then
  play "${CTD:-2.4}" "$@"
else
  play 2.4 "${all[@]}"
  all_blocks_ran || failed=1
  lab down
  play 1.7 install rollout uninstall one_unit one_unit_upgrade
  lab down
  play 2.1 verifier
fi
exit $failed
