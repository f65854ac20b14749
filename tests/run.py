#!/usr/bin/env python3
"""Builds the tests, fails on any warning, and runs them side by side, each in a process of its own."""

import argparse
import os
import sys
import time

from runner.catalog import CORE_FLAGS, build_tests
from runner.change import change_since
from runner.etc import Etc
from runner.execution import Executor, Outcome
from runner.marks import skipped_checks
from runner.process import TARGET, run_main
from runner.selection import select, selection_parser, unused_filters
from runner.times import Times

# Most tests wait for other programs or for timers.
JOBS_PER_CORE = 4
# Tests share the disk and the limits of the kernel, which do not grow with the cores.
MAX_DEFAULT_JOBS = 24
SLOWEST_SHOWN = 10


def parse_options() -> argparse.Namespace:
    jobs = min(JOBS_PER_CORE * len(os.sched_getaffinity(0)), MAX_DEFAULT_JOBS)
    parser = argparse.ArgumentParser(description=__doc__, parents=[selection_parser()])
    add = parser.add_argument
    add("--since", metavar="COMMIT", help="only the crates with files that differ from this commit")
    add("--jobs", type=int, default=jobs, help="tests at a time (default: %(default)s)")
    add("--minutes", type=float, default=45, help="the time limit of each test (default: %(default)s)")
    add("--nocapture", action="store_true", help="also show what passing tests print")
    add("--list", action="store_true", help="build the tests, and only list them")
    options = parser.parse_intermixed_args()
    if options.jobs < 1 or not options.minutes > 0:
        parser.error("--jobs and --minutes must be above 0")
    if options.core and options.since:
        parser.error("--core and --since exclude each other")
    return options


def print_summary(outcomes: list[Outcome], seconds: float, times: Times) -> None:
    print(f"\nThe tests took {seconds:.0f} s. These were the slowest, and {times.path} has all times:")
    for outcome in sorted(outcomes, key=lambda it: -it.exit.seconds)[:SLOWEST_SHOWN]:
        print(f"{outcome.exit.seconds:7.1f} s  {outcome.test}")
    print()
    for check in skipped_checks("\n".join(outcome.output for outcome in outcomes)):
        print(f"skipped: {check}")
    failed = [outcome.test for outcome in outcomes if outcome.is_failure()]
    for test in failed:
        print(f"failed: {test}")
    skipped = sum(outcome.is_skipped() for outcome in outcomes)
    print(f"tests: {len(outcomes) - len(failed) - skipped} passed, {len(failed)} failed, {skipped} skipped")


def main() -> int:
    options = parse_options()
    if options.since:
        change = change_since(options.since)
        if not (change.packages or change.system_filters):
            print(f"tests: no file differs from {options.since}; name an earlier commit, as in `make quick SINCE=HEAD~`")
            return 0
        built = list(filter(change.touches, build_tests(change.cargo_flags())))
    elif options.core:
        built = build_tests(CORE_FLAGS)
    else:
        built = build_tests()
    tests = select(built, options)
    for complaint in unused_filters(built, options):
        print(f"warning: {complaint}", file=sys.stderr)
    if not tests:
        sys.exit("tests: no test is selected; `tests/run.py --marks all --list` shows all programs and tests")
    if options.list:
        print("\n".join(map(str, tests)))
        return 0

    times = Times(TARGET / "test-times.tsv")
    etc = Etc()
    start = time.monotonic()
    outcomes = Executor(options.jobs, 60 * options.minutes, options.nocapture).run(times.longest_first(tests))
    print_summary(outcomes, time.monotonic() - start, times)
    times.record(outcomes)
    changes = etc.failures()
    for change in changes:
        print(f"failed: {change}")
    return int(bool(changes) or any(outcome.is_failure() for outcome in outcomes))


if __name__ == "__main__":
    run_main(main)
