#!/usr/bin/env bash
# Disables the scheduler's rules one at a time (p2p-backend/scheduler/src/rules.rs) and checks that a simulated cluster fails:
# a rule that can be disabled without a failing seed is untested.
#
#   tests/swarm/broken.sh            all rules
#   tests/swarm/broken.sh lease      this one
set -euo pipefail
cd "$(dirname "$0")/../.."
only=${1:-}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-target}/broken
cargo build -q --release --locked -p nydus-swarm --features nydus-scheduler/rule-switches
untested=() tried=0

# rule NAME NODES SEEDS SCENARIO FAILURE: the failure must occur without the rule, and not with it.
rule() {
    local name=$1 nodes=$2 seeds=$3 scenario=$4 failure=$5 found control
    [[ -z $only || $name == "$only" ]] || return 0
    tried=$((tried + 1))
    # A simulator that crashes or hangs has shown nothing.
    failures() {
        local output status=0
        output=$(SHOAL_BROKEN=$1 timeout 300 "$CARGO_TARGET_DIR/release/shoal-swarm" --nodes "$nodes" --seeds "$seeds" \
            --scenario "$scenario") || status=$?
        ((status <= 1)) || { echo "the simulation of $name has ended with status $status" >&2; exit 1; }
        sed -n "s/^ *\(WRONG: .*$failure.*\)/\1/p" <<<"$output"
    }
    found=$(failures "$name")
    control=$(failures "")
    if [[ -z $found ]]; then
        echo "GREEN  $name ($scenario, $nodes nodes, $seeds seeds)"
        untested+=("$name")
    elif [[ -n $control ]]; then
        echo "ALWAYS $name ($scenario, $nodes nodes): it fails with the rule, too"
        untested+=("$name")
    else
        echo "red    $name ($scenario, $nodes nodes): ${found%%$'\n'*}" | cut -c -200
    fi
}

rule hash 10 3 "lie: WrongBytes" "hash does not match"
rule grant 10 3 strangers "unauthorized reader"
rule silence 10 3 "lie: Stalls" "until the slowest"
rule promises 10 5 "lie: Promises" "without a byte"
rule clock 10 5 "lie: Drips" "until the slowest"
rule lease 10 5 "unused leases" "until the slowest"
rule withdraw 60 5 "late eviction" "deleted it"
rule evidence 20 10 "lie: FalseAttestation" quarantine
rule busy 100 1 "busy homes" "from the registry"
rule depth 30 8 "tokens, kill" "wait cycle"
rule budget 10 5 "demand beside prefetch" "its demand reads"
rule introductions 10 3 "lie: MadeUp" stranded
rule company 10 3 crowd "from the registry"
rule offset 20 5 "registry down" "resumes piece"

((tried)) || { echo "there is no rule $only" >&2; exit 1; }
if ((${#untested[@]})); then
    printf 'untested rules: %s\n' "${untested[@]}"
    exit 1
fi
