#!/usr/bin/env bash
# Runs all tests, including the slow ones, with more seeds, images and faults, and the chart on Kubernetes. Takes 50 minutes on two cores, plus the builds.
#
# ALL_LOGS (default: a new directory below /tmp) receives the log and summary.txt.
set -euo pipefail
cd "$(dirname "$0")/.."
logs=${ALL_LOGS:-$(mktemp -d /tmp/shoal-all-XXXXXX)}
mkdir -p "$logs"

released=$(realpath -m "${CARGO_TARGET_DIR:-target}/released")
# build_release COMMIT PROGRAM...: builds these programs into $released/COMMIT, unless they are there. Releases share their dependencies.
build_release() {
  local programs=("${@:2}") source=$released/source
  [ ! -d "$released/$1" ] || return 0
  rm -rf "$source"
  mkdir -p "$source/built"
  # With today's times, or cargo would take the other release's crates for current.
  git archive "$1" | tar -x --touch -C "$source"
  RUSTC_WORKSPACE_WRAPPER='' CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 \
    cargo build --locked --manifest-path "$source/Cargo.toml" --target-dir "$released" "${programs[@]/#/--bin=}"
  cp "${programs[@]/#/$released/debug/}" "$source/built"
  mv "$source/built" "$released/$1"
}

# The last release whose nydusd has failover layout 1: upgrades from it and rollbacks are tested. Its mirror knows no sources.
build_release d2a6b1c nydusd nydus-p2p
export SHOAL_RELEASED=$released/d2a6b1c/nydusd SHOAL_RELEASED_MIRROR=$released/d2a6b1c/nydus-p2p
# The last release whose mirror has no scopes.
build_release a148f01 nydus-p2p
export SHOAL_UNSCOPED_MIRROR=$released/a148f01/nydus-p2p

tests/setup.sh viewers
PATH=$PATH:$(tests/setup.sh s3)

outcome=green
SHOAL_ALL=1 tests/run.py -- --include-ignored 2>&1 | tee "$logs/tests.log" || outcome=RED
tests/k8s/run.sh 2>&1 | tee "$logs/k8s.log" || outcome=RED

{
  echo "commit   $(git rev-parse HEAD)$([ -z "$(git status --porcelain)" ] || echo ', with changes that are not committed')"
  echo "machine  $(nproc) cores, $(awk '/MemTotal/ {printf "%.0f GiB", $2 / 1048576}' /proc/meminfo), Linux $(uname -r)"
  echo
  grep -E '^(program |test .* FAILED$)' "$logs/tests.log" || echo "no test ran: see $logs/tests.log"
  grep '^scene ' "$logs/k8s.log" || echo "no scene of Kubernetes ran: see $logs/k8s.log"
  echo
  echo "all tests: $outcome, log in $logs/tests.log"
} | tee "$logs/summary.txt"
[ $outcome = green ]
