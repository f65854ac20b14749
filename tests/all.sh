#!/usr/bin/env bash
# Runs all tests, including the slow ones, with more seeds, images and faults, and the chart on Kubernetes. Takes about two hours on two cores.
#
# ALL_LOGS (default: a new directory below /tmp) receives the log and summary.txt.
set -euo pipefail
cd "$(dirname "$0")/.."
logs=${ALL_LOGS:-$(mktemp -d /tmp/shoal-all-XXXXXX)}
mkdir -p "$logs"

# The last release whose nydusd has failover layout 1: upgrades from it and rollbacks are tested. Its mirror knows no sources.
released=$(realpath -m "${CARGO_TARGET_DIR:-target}/released")
mkdir -p "$released/source"
git archive d2a6b1c | tar -x -C "$released/source"
cargo build --locked --manifest-path "$released/source/Cargo.toml" --target-dir "$released" --bin nydusd --bin nydus-p2p
export SHOAL_RELEASED=$released/debug/nydusd SHOAL_RELEASED_MIRROR=$released/debug/nydus-p2p

# The last release whose mirror has no scopes.
mkdir -p "$released/unscoped/source"
git archive a148f01 | tar -x -C "$released/unscoped/source"
cargo build --locked --manifest-path "$released/unscoped/source/Cargo.toml" --target-dir "$released/unscoped" --bin nydus-p2p
export SHOAL_UNSCOPED_MIRROR=$released/unscoped/debug/nydus-p2p

tests/setup.sh viewers
PATH=$PATH:$(tests/setup.sh s3)

outcome=green
RUSTC_WORKSPACE_WRAPPER="$PWD/tests/lint.sh" SHOAL_ALL=1 \
  cargo test --workspace --locked --tests --no-fail-fast -- --include-ignored 2>&1 | tee "$logs/tests.log" || outcome=RED
tests/k8s/run.sh 2>&1 | tee "$logs/k8s.log" || outcome=RED

{
  echo "commit   $(git rev-parse HEAD)$([ -z "$(git status --porcelain)" ] || echo ', with changes that are not committed')"
  echo "machine  $(nproc) cores, $(awk '/MemTotal/ {printf "%.0f GiB", $2 / 1048576}' /proc/meminfo), Linux $(uname -r)"
  echo
  awk '
    $1 == "Running" { sub(/.*\//, "", $NF); sub(/-[0-9a-f]*\)$/, "", $NF); program = $NF }
    /^test result:/ { printf "%-24s %4d passed %3d failed %3d ignored %8s\n", program, $4, $6, $8, $NF }
  ' "$logs/tests.log"
  grep -E '^test .* FAILED$' "$logs/tests.log" || true
  grep '^scene ' "$logs/k8s.log" || echo "no scene of Kubernetes ran: see $logs/k8s.log"
  echo
  echo "all tests: $outcome, log in $logs/tests.log"
} | tee "$logs/summary.txt"
[ $outcome = green ]
