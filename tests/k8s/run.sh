#!/usr/bin/env bash
# run.sh [STAGE|SCENE...]: tests the Helm chart on the Kubernetes of lab.sh, whose nodes discard unpacked layers. Needs root.
#
# labs.txt lists the stages and scenes. All run by default, and a named scene runs in its first lab, on containerd $CTD if that is set.
# `run.sh --check` only checks that each scene has a lab, and each of the manual's blocks a scene.
# Each scene installs the chart if it needs it. Variables, besides those of lab.sh:
#   SHOAL_PROGRAMS=DIR  these binaries instead of a debug build
#   SHOAL_KEEP=1        leave the lab up. The next such run uses it as it is, unless a scene has failed, and `lab.sh down` ends it
set -euo pipefail
cd "$(dirname "$0")/../.."
repository=$PWD
export K8S_STATE=${K8S_STATE:-/tmp/shoal-k8s} DISCARD=true
K8S_TOOLS=$(realpath -m "${K8S_TOOLS:-${CARGO_TARGET_DIR:-target}/k8s-tools}")
SERVERS=$(realpath -m "${CARGO_TARGET_DIR:-target}/servers")
export K8S_TOOLS SERVERS
source tests/k8s/checks.sh
source tests/k8s/fixtures.sh
source tests/k8s/scenes.sh
source tests/k8s/delivery.sh
source tests/k8s/layouts.sh
source tests/k8s/harmless.sh
source tests/k8s/serving.sh
source tests/k8s/aging.sh
source tests/k8s/indexer.sh
twice=$(grep -hoE '^\w+\(\)' $(sed -n 's/^source //p' tests/k8s/run.sh) | sort | uniq -d)
[ -z "$twice" ] || { echo "two files of scenes define $twice: rename one" >&2; exit 1; }

mapfile -t labs < <(grep '^[^#]' tests/k8s/labs.txt)
has_word() { [[ " ${*:2} " = *" $1 "* ]]; }

if [ "${1:-}" = --check ]; then
  diff <(compgen -A function scene_ | sort) <(printf '%s\n' "${labs[@]}" | awk '{ for (i = 4; i <= NF; i++) print "scene_" $i }' | sort -u) ||
    fail "tests/k8s/labs.txt must list exactly the scenes that exist"
  all_blocks_have_a_scene
  exit
fi

# Each is STAGE CONTAINERD LAYOUTS SCENE...
planned=() found=()
for line in "${labs[@]}"; do
  read -r stage version layouts scenes <<<"$line"
  chosen=()
  for scene in $scenes; do
    if [ $# = 0 ] || has_word "$stage" "$@"; then
      chosen+=("$scene") found+=("$stage" "$scene")
    elif has_word "$scene" "$@" && ! has_word "$scene" "${found[@]}"; then
      chosen+=("$scene") found+=("$scene") version=${CTD:-$version} stage=named
    fi
  done
  [ ${#chosen[@]} = 0 ] || planned+=("$stage $version $layouts ${chosen[*]}")
done
for name; do has_word "$name" "${found[@]}" || fail "no stage or scene $name: see tests/k8s/labs.txt"; done

if [ -z "${SHOAL_PROGRAMS:-}" ]; then
  # The build of `make test`, which has the programs too. Without the tests, dependencies would have other features.
  cargo test --workspace --locked --tests --no-run --quiet
  SHOAL_PROGRAMS=${CARGO_TARGET_DIR:-target}/debug
fi
SHOAL_PROGRAMS=$(realpath "$SHOAL_PROGRAMS")
lab tools

# play CONTAINERD LAYOUTS SCENE...
play() {
  local scene start status
  export CTD=$1 LAYOUTS=${2//,/ }
  mapfile -t nodes < <(seq -f n%g "$(wc -w <<<"$LAYOUTS")")
  for scene in "${@:3}"; do
    if [[ ! -e $K8S_STATE/prepared || $(<"$K8S_STATE/layouts") != "$CTD $LAYOUTS" ]]; then
      start=$SECONDS
      lab down; prepare
      echo "lab of $LAYOUTS: $((SECONDS - start)) s"
    fi
    start=$SECONDS
    # Not as a condition, in which bash would ignore the scene's failed commands.
    set +e
    (
      set -eE
      trap '[[ $- != *e* ]] || echo "failed: $BASH_COMMAND, in ${FUNCNAME[*]}, lines $LINENO ${BASH_LINENO[*]}" >&2' ERR
      cd "$K8S_STATE/work"
      "scene_$scene"
    ) >"$K8S_STATE/scene.log" 2>&1
    status=$?
    set -e
    # A failed scene leaves pods and settings behind, so the next one gets a new lab.
    [ $status = 0 ] || { failed=1; diagnose >>"$K8S_STATE/scene.log" 2>&1 || true; rm -f "$K8S_STATE/prepared"; }
    # In one piece, because other labs print too.
    cat "$K8S_STATE/scene.log"
    echo "scene $scene on containerd $CTD: $([ $status = 0 ] && echo green || echo FAILED), $((SECONDS - start)) s"
  done
}

# take_labs STAGE STATE: a background job that plays the labs of this stage which no other has taken.
take_labs() {
  K8S_STATE=$2 failed=0
  # An interrupted run signals each job twice: with its group, and from the trap below.
  trap 'trap "" HUP INT TERM; exit 1' HUP INT TERM
  trap '[ -n "${SHOAL_KEEP:-}" ] || lab down' EXIT
  # A run that was killed may have left its lab, with other programs.
  [ -n "${SHOAL_KEEP:-}" ] || lab down
  for number in "${!planned[@]}"; do
    read -ra words <<<"${planned[number]}"
    { [ "${words[0]}" = "$1" ] && mkdir "$taken/$number" 2>/dev/null; } || continue
    # Which lab came before is a matter of timing, so it must leave nothing to this one.
    [ -n "${SHOAL_KEEP:-}" ] || rm -f "$K8S_STATE/prepared"
    play "${words[@]:1}"
  done
  exit $failed
}

taken=$(mktemp -d) failed=0
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -r "$taken"' EXIT
declare -A at_a_time=([k8s-chart]=4 [k8s-sharing]=3 [named]=3)
for stage in $(printf '%s\n' "${planned[@]%% *}" | sort -u); do
  take_labs "$stage" "$K8S_STATE" & players=($!)
  # A lab that is kept has to be where the next run looks for it.
  [ -n "${SHOAL_KEEP:-}" ] || for number in $(seq 2 "${at_a_time[$stage]}"); do take_labs "$stage" "$K8S_STATE-$number" & players+=($!); done
  for player in "${players[@]}"; do wait "$player" || failed=1; done
done
same ${#planned[@]} "$(find "$taken" -mindepth 1 | wc -l)"
exit $failed
