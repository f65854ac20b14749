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
package=(--quiet --release --locked -p nydus-swarm --features nydus-scheduler/rule-switches)
cargo build "${package[@]}" --bin shoal-swarm --test crowds
untested=() tried=0

# rule NAME NODES SEEDS SCENARIO FAILURE: the failure must occur without the rule, and not with it.
rule() {
    local name=$1 nodes=$2 seeds=$3 scenario=$4 failure=$5 found control
    [[ -z $only || $name == "$only" ]] || return 0
    tried=$((tried + 1))
    # A simulator that crashes or hangs has shown nothing.
    failures() {
        local output status=0
        output=$(SHOAL_BROKEN=$1 timeout 1200 "$CARGO_TARGET_DIR/release/shoal-swarm" --nodes "$nodes" --seeds "$seeds" \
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

# tested NAME TEST: this test of crowds.rs must fail without the rule. The stage `simulator` shows that it passes with the rule.
tested() {
    local name=$1 test=$2 output
    [[ -z $only || $name == "$only" ]] || return 0
    tried=$((tried + 1))
    if output=$(SHOAL_ALL=1 SHOAL_BROKEN=$name timeout 1200 cargo test "${package[@]}" --test crowds -- --include-ignored --exact "$test" 2>&1); then
        echo "GREEN  $name ($test)"
        untested+=("$name")
    elif [[ $output == *"0 passed; 1 failed"* ]]; then
        echo "red    $name ($test)"
    else
        printf '%s\nthe test of %s has not run to its end\n' "$output" "$name" >&2
        exit 1
    fi
}

rule hash 10 3 "lie: WrongBytes" "hash does not match"
rule grant 10 3 strangers "unauthorized reader"
rule silence 10 3 "lie: Stalls" "until the slowest"
rule promises 10 5 "lie: Promises" "without a byte"
rule clock 10 5 "lie: Drips" "until the slowest"
rule lease 10 20 "unused leases" "without a byte"
rule withdraw 60 5 "late eviction" "deleted it"
rule evidence 20 10 "forged twice" quarantine
rule busy 100 1 "busy homes" "from the registry"
rule depth 30 8 "tokens, kill" "wait cycle"
rule budget 10 5 "demand beside prefetch" "its demand reads"
rule introductions 10 3 "lie: MadeUp" stranded
rule company 10 3 crowd "from the registry"
rule offset 20 5 "registry down" "resumes piece"
rule stallhedge 10 20 "lie: Promises" "until the slowest"
rule piecetime 10 43 "registry slows down" "until the slowest"
rule chainhedge 100 17 "lie: Promises" "without a byte"
tested stutter one_sick_node_slows_no_other
tested pings one_sick_node_slows_no_other
tested pacerestart links_that_all_slow_down_cost_a_group_for_each_node
tested racing node_with_a_bad_route_to_the_registry_slows_no_other
tested yielding node_with_a_bad_route_to_the_registry_slows_no_other
tested pauses registry_that_pauses_within_responses_sends_each_piece_once
tested heldup registry_that_pauses_within_responses_sends_each_piece_once
tested firstholder sole_holder_is_left_only_if_it_is_slow
tested grace sole_holder_of_a_large_blob_is_kept_when_its_disk_pauses
tested bestpace sole_holder_is_left_only_if_it_is_slow
tested trialleases node_that_the_registry_alone_refuses_slows_no_other
tested spreading small_crowd_is_nearly_as_fast_as_direct_reads
tested overtaking files_behind_slow_registry_come_once_and_steadily
tested connections files_behind_slow_registry_come_once_and_steadily
tested widening sole_reader_of_an_object_store_opens_many_ranges
tested frontier crowd_fills_links_of_25_gigabits
tested wholepieces crowd_fills_links_of_25_gigabits
tested doublewindow crowd_fills_links_of_25_gigabits

((tried)) || { echo "there is no rule $only" >&2; exit 1; }
if ((${#untested[@]})); then
    printf 'untested rules: %s\n' "${untested[@]}"
    exit 1
fi
