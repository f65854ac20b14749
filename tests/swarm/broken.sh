#!/usr/bin/env bash
# Disables the scheduler's rules one at a time (p2p-backend/scheduler/src/rules.rs) and checks that a simulated cluster fails:
# a rule that can be disabled without a red seed is not proved by anything.
#
#   tests/swarm/broken.sh            all rules
#   tests/swarm/broken.sh lease      this one
set -euo pipefail
cd "$(dirname "$0")/../.."
only=${1:-}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-target/broken}
cargo build -q --release --locked -p nydus-swarm --features nydus-scheduler/rule-switches
unproved=()

# rule NAME NODES SEEDS SCENARIO
rule() {
    local name=$1 nodes=$2 seeds=$3 scenario=$4 log
    [[ -z $only || $name == "$only" ]] || return 0
    if log=$(SHOAL_BROKEN=$name timeout 300 "$CARGO_TARGET_DIR/release/shoal-swarm" \
        --nodes "$nodes" --seeds "$seeds" --scenario "$scenario" 2>&1); then
        echo "GREEN  $name ($scenario, $nodes nodes, $seeds seeds)"
        unproved+=("$name")
    else
        echo "red    $name ($scenario, $nodes nodes): $(grep -m1 -o 'WRONG: .*' <<<"$log" || echo 'it did not end')"
    fi
}

rule hash 10 3 "lie: WrongBytes"
rule grant 10 3 strangers
rule silence 10 3 "lie: Stalls"
rule promises 10 5 "lie: Promises"
rule lease 20 20 "tokens, kill"
rule withdraw 20 10 "late eviction"
rule evidence 20 10 "lie: FalseAttestation"
rule busy 100 3 "busy homes"
rule depth 100 10 "weak links"
rule budget 10 5 "demand beside prefetch"
rule introductions 10 3 "lie: MadeUp"
rule company 10 3 crowd
rule offset 20 5 "registry down"

if ((${#unproved[@]})); then
    printf 'nothing proves: %s\n' "${unproved[@]}"
    exit 1
fi
