#!/usr/bin/env bash
# Runs the tests that take hours: the fault matrix on release binaries, a million entries and 8 GiB, a model of 20 GB,
# twenty seeds of each simulation, fuzzing, and the fault campaign, without and with a cache quota.
#
# SOAK_LOGS (default: a new directory below /tmp) receives all logs and summary.txt. SOAK_FUZZ_SECONDS (600 per parser) and
# SOAK_CAMPAIGN_SECONDS (3600) set the durations, and SOAK_SEED the campaign's seed. SOAK_ONLY selects steps from
# "fault_matrix large large_model simulator_10 simulator_100 fuzz campaign quota". A failed step does not stop the others.
# MODEL_MB (20000) and FILE_MB (5000) size large_model, which needs 33 GB in /tmp.
set -euo pipefail
cd "$(dirname "$0")/.."
logs=${SOAK_LOGS:-$(mktemp -d /tmp/shoal-soak-XXXXXX)}
fuzz=${SOAK_FUZZ_SECONDS:-600}
campaign=${SOAK_CAMPAIGN_SECONDS:-3600}
seed=${SOAK_SEED:-$(date +%s)}
only=${SOAK_ONLY:-fault_matrix large large_model simulator_10 simulator_100 fuzz campaign quota}
mkdir -p "$logs"
summary=$logs/summary.txt
bin=${CARGO_TARGET_DIR:-target}/release
PATH=$PATH:$(realpath -m "$bin/../servers/usr/bin")

{
  echo "commit   $(git rev-parse HEAD)$([ -z "$(git status --porcelain)" ] || echo ', with changes that are not committed')"
  echo "machine  $(nproc) cores, $(awk '/MemTotal/ {printf "%.0f GiB", $2 / 1048576}' /proc/meminfo), Linux $(uname -r)"
  echo "begun    $(date -u +'%F %T') UTC, logs in $logs"
} | tee "$summary"

red=0
# step NAME SECONDS COMMAND...: runs the command with a timeout, and logs to NAME.log.
step() {
  local name=$1 limit=$2 begin=$SECONDS outcome
  shift 2
  [[ " $only " == *" $name "* ]] || return 0
  echo "$name ..."
  if timeout --kill-after=60 "$limit" "$@" >"$logs/$name.log" 2>&1; then outcome=green; else outcome="RED ($?)"; red=1; fi
  echo "$name: $outcome after $((SECONDS - begin)) s" | tee -a "$summary"
}

cargo build --release --workspace --bins --locked
step fault_matrix 1800 cargo test --release --locked -p nydus-tests --test system -- --include-ignored --nocapture fault_matrix:: outages::
step large 10800 env SHOAL_SOAK=1 cargo test --release --locked -p nydus-tests --test system -- --include-ignored edge_images::large signed::large
step large_model 3600 env ONLY=large_model sh -c 'tests/setup.sh clients && exec "$0"' "$bin/shoal-bench"
for nodes in 10 100; do
  step "simulator_$nodes" 7200 tests/swarm/compare.py --nodes $nodes --seeds 20 --scenario ''
done
step fuzz $(($(ls tests/corpora | wc -l) * (fuzz + 60) + 3600)) env FUZZ_SECONDS="$fuzz" FUZZ_LOGS="$logs/fuzz" tests/fuzz.sh
step campaign $((campaign + 1800)) "$bin/shoal-campaign" --seconds "$campaign" --seed "$seed" --logs "$logs/campaign"
step quota $((campaign + 1800)) "$bin/shoal-campaign" --quota --seconds "$campaign" --seed "$seed" --logs "$logs/quota"

{
  echo
  [ ! -e "$logs/large_model.log" ] || grep '^|' "$logs/large_model.log" || true
  [ ! -e "$logs/fuzz.log" ] || grep '^fuzz:' "$logs/fuzz.log" || true
  [ ! -e "$logs/campaign.log" ] || cat "$logs/campaign.log"
  [ ! -e "$logs/quota.log" ] || cat "$logs/quota.log"
  echo "ended    $(date -u +'%F %T') UTC: $([ $red = 0 ] && echo green || echo RED)"
} >>"$summary"
cat "$summary"
exit $red
