#!/usr/bin/env python3
"""Runs the stages that have not passed on this tree, and prints the table of all. It may be interrupted at any time."""

import argparse
import fcntl
import sys

from runner.catalog import build_tests
from runner.coverage import coverage_table, unstaged
from runner.process import CACHE, ROOT, output_of, run_main
from runner.results import Results
from runner.stages import all_stages

DIRECTORY = CACHE / "shoal-results"


def main() -> int:
    stages = all_stages()
    names = [stage.name for stage in stages]
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"Stages: {' '.join(names)}")
    parser.add_argument("names", nargs="*", metavar="STAGE", help="run these, whatever their last results are")
    parser.add_argument("--table", action="store_true", help="run nothing, but build the tests to show which stage has how many")
    options = parser.parse_args()
    for name in set(options.names) - set(names):
        parser.error(f"there is no stage {name}; there are: {' '.join(names)}")
    named = [stages[names.index(name)] for name in options.names]

    results = Results(ROOT, DIRECTORY)
    if not options.table:
        DIRECTORY.mkdir(parents=True, exist_ok=True)
        # Beside the results, which may be deleted.
        with DIRECTORY.with_suffix(".lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                sys.exit("tests: another run of the stages needs this machine; `make test-table` shows how far it is")
            results.run(*(named or results.pending(stages)))
    changes = ", with changes" if output_of("git", "status", "--porcelain") else ""
    print(f"\ncommit {output_of('git', 'rev-parse', '--short', 'HEAD').strip()}{changes}\n{results.table(stages)}\n", flush=True)
    if options.table:
        tests = build_tests()
        print(coverage_table(stages, tests))
        if unstaged(stages, tests):
            return 1
    return int(bool(results.pending(named or stages)))


if __name__ == "__main__":
    run_main(main)
