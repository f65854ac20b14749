#!/usr/bin/env python3
"""Repeats a stage or some tests beside busy threads, and lists what has failed how often. It may be interrupted at any time."""

import argparse
import os
import shlex
import shutil
import sys
import tempfile
from pathlib import Path

from runner.hunting import Hunt
from runner.process import ROOT, TARGET, run_main
from runner.results import PREPARATION_SECONDS, execute, stage_environment
from runner.stages import all_stages

EPILOG = "All other arguments select tests, as for tests/run.py. Without any, the tests are those of `make test`."


def main() -> int:
    stages = {stage.name: stage for stage in all_stages()}
    parser = argparse.ArgumentParser(description=__doc__, epilog=EPILOG, allow_abbrev=False)
    add = parser.add_argument
    add("--stage", choices=stages, metavar="STAGE", help=f"one of {' '.join(stages)}")
    add("--rounds", type=int, default=10, help="how often to run the tests (default: %(default)s)")
    add("--busy", type=int, default=len(os.sched_getaffinity(0)), help="the number of busy threads (default: one for each core)")
    options, selection = parser.parse_known_args()
    if options.rounds < 1 or options.busy < 0:
        parser.error("--rounds must be at least 1, and --busy at least 0")
    if "--list" in selection:
        parser.error("--list runs no test; pass it to tests/run.py instead")
    if options.stage and selection:
        parser.error(f"a stage selects its own tests: leave out --stage or `{shlex.join(selection)}`")

    if options.stage:
        commands = stages[options.stage].commands
        preparation = stages[options.stage].preparation
        environment = stage_environment()
    else:
        commands = [shlex.join(["tests/run.py", *(selection or ["--core"])])]
        preparation = [f"{commands[0]} --list >/dev/null"]
        environment = dict(os.environ)

    TARGET.mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix="hunt-", dir=TARGET))
    print(f"hunt: building, and then {options.rounds} rounds beside {options.busy} busy threads; the logs are in {logs}", flush=True)
    build_log = logs / "build.log"
    if execute(preparation, PREPARATION_SECONDS, build_log, environment, ROOT):
        complaint = build_log.read_text(errors="replace").strip()
        shutil.rmtree(logs)
        sys.exit(complaint)
    for line in build_log.read_text(errors="replace").splitlines():
        if line.startswith("warning: "):
            print(line, flush=True)
    hunt = Hunt(commands, environment, logs)
    try:
        hunt.run(options.rounds, options.busy)
    finally:
        print(hunt.report())
    if hunt.failures:
        return 1
    shutil.rmtree(logs)
    return 0


if __name__ == "__main__":
    run_main(main)
