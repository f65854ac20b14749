#!/usr/bin/env bash
# Runs all tests, including the slow ones, with more seeds, images and faults, and the chart on Kubernetes. Takes about three hours on two cores, plus the builds.
#
# ALL_LOGS (default: a new directory below /tmp) receives the log and summary.txt.
set -euo pipefail
cd "$(dirname "$0")/.."
logs=${ALL_LOGS:-$(mktemp -d /tmp/shoal-all-XXXXXX)}
mkdir -p "$logs"

# The last release whose nydusd has failover layout 1: upgrades from it and rollbacks are tested. Its mirror knows no sources.
released=$(tests/release.sh d2a6b1c nydusd nydus-p2p)
export SHOAL_RELEASED=$released/nydusd SHOAL_RELEASED_MIRROR=$released/nydus-p2p
# The last release whose mirror has no scopes.
released=$(tests/release.sh a148f01 nydus-p2p)
export SHOAL_UNSCOPED_MIRROR=$released/nydus-p2p

tests/setup.sh viewers
PATH=$PATH:$(tests/setup.sh s3)

outcome=green
# Its bounds are for nodes that get a processor. Beside the other tests they are slow peers, whose pieces are read again.
alone=egress_stays_bounded_under_faults
SHOAL_ALL=1 tests/run.py -- --include-ignored --skip $alone 2>&1 | tee "$logs/tests.log" || outcome=RED
cargo test --workspace --locked --test system -- --ignored $alone 2>&1 | tee -a "$logs/tests.log" || outcome=RED
# What differs between versions of containerd. Pods in user namespaces need the lab's newer runc.
export K8S_TOOLS=${K8S_TOOLS:-$(realpath -m "${CARGO_TARGET_DIR:-target}")/k8s-tools}
tests/k8s/lab.sh tools
containerds=$(tests/setup.sh containerds)
PATH=$K8S_TOOLS/kube/bin:$PATH SHOAL_CONTAINERD=$containerds \
  tests/run.py -- --include-ignored package::{settings,installer,pulls,samples} plain::parity containerd::tests 2>&1 | tee -a "$logs/tests.log" || outcome=RED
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
