#!/usr/bin/env python3
"""Builds the tests, fails on any warning, and runs the test programs side by side: most tests wait for other programs."""

import argparse
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from runner.marks import Mark, marked_tests, skipped_checks
from runner.process import ROOT, output_of, run_limited, run_main

SYSTEM = ROOT / "tests/system"
# These take longest, and so start first.
LONGEST = ["system", "backend", "mount", "snapshotter"]
# The simulator keeps every core busy and has a clock of its own. It runs beside the others, on the time that they leave.
BACKGROUND = "crowds"
# The system tests that read the manual, the chart and the lists of tests.
DOCUMENT_TESTS = ["manual::", "promises::", "chart::"]


@dataclass(frozen=True)
class Program:
    name: str
    path: Path
    package: Path


@dataclass(frozen=True)
class Job:
    program: Program
    tests: list[str]
    is_quiet: bool


@dataclass(frozen=True)
class Outcome:
    job: Job
    # None if its time was up.
    status: int | None
    seconds: float
    output: str

    def is_failure(self) -> bool:
        return self.status != 0 or f"test result: ok. {len(self.job.tests)} passed" not in self.output

    def verdict(self) -> str:
        if self.status is None:
            ended = re.findall(r"^test (\S+) .*(?:ok|FAILED)$", self.output, re.MULTILINE)
            unfinished = [test for test in self.job.tests if test not in ended]
            return f"FAILED: its time was up with {len(unfinished)} tests unfinished, first {' '.join(unfinished[:4])}"
        if self.is_failure():
            return f"FAILED with status {self.status}" if self.status else "FAILED: it has exited before its last test"
        skipped = skipped_checks(self.output)
        return f"{len(skipped)} skipped" if skipped else "green"


@dataclass(frozen=True)
class Selection:
    """What a change touches."""

    # The targets of each package, by its directory.
    packages: dict[Path, list[dict[str, Any]]]
    system_filters: list[str]

    def cargo_flags(self) -> list[str]:
        # Selecting packages would change the features of dependencies, and compile those again.
        if self.system_filters:
            return ["--tests"]
        targets = [target for targets in self.packages.values() for target in targets if target["test"]]
        return ["--lib"] + [f"--{it['kind'][0]}={it['name']}" for it in targets if it["kind"] != ["lib"]]

    def includes(self, program: Program) -> bool:
        return bool(self.system_filters) if program.name == "system" else program.package in self.packages


def select(base: str) -> Selection:
    names = output_of("git", "diff", "-z", "--name-only", "--no-renames", base, "--")
    names += output_of("git", "ls-files", "-z", "--others", "--exclude-standard")
    metadata = json.loads(output_of("cargo", "metadata", "--no-deps", "--format-version=1"))
    known = {Path(package["manifest_path"]).parent: package["targets"] for package in metadata["packages"]}
    packages: dict[Path, list[dict[str, Any]]] = {}
    filters: set[str] = set()
    for file in (ROOT / name for name in names.split("\0") if name):
        package = next((directory for directory in file.parents if directory in known), None)
        if file.is_relative_to(SYSTEM) and file.suffix == ".rs":
            filters.add("::".join(file.relative_to(SYSTEM).with_suffix("").parts[:2]) + "::")
        elif file.parent == ROOT and file.stem == "Cargo":
            packages.update(known)
        elif package is None or file.suffix in (".md", ".txt"):
            filters.update(DOCUMENT_TESTS)
        else:
            packages[package] = known[package]
    return Selection(packages, sorted(filters))


def build(flags: list[str]) -> list[Program]:
    # Without clippy, tests/lint.sh would compile without linting.
    output_of("cargo", "clippy", "--version")
    command = ["cargo", "test", "--workspace", "--locked", "--no-run", "--message-format=json", *flags]
    programs: list[Program] = []
    diagnostics: set[str] = set()
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as cargo:
        for message in map(json.loads, cargo.stdout or []):
            if message["reason"] == "compiler-message" and message["message"]["rendered"] not in diagnostics:
                diagnostics.add(message["message"]["rendered"])
                print(message["message"]["rendered"], file=sys.stderr)
            elif message["reason"] == "compiler-artifact" and message["profile"]["test"]:
                package = Path(message["manifest_path"]).parent
                programs.append(Program(message["target"]["name"], Path(message["executable"]), package))
    if cargo.returncode != 0 or diagnostics:
        sys.exit("tests: the build has errors or warnings; see above")
    return sorted(programs, key=lambda it: (LONGEST + [it.name]).index(it.name))


def raise_priority(pid: int) -> None:
    """Ends the idle priority of a process. With it, any other busy program on the machine would keep it from ending."""
    for thread in Path(f"/proc/{pid}/task").glob("*"):
        # Threads end at any time, and only root may raise a priority.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.sched_setscheduler(int(thread.name), os.SCHED_OTHER, os.sched_param(0))


def run(job: Job, options: argparse.Namespace, is_last: threading.Event) -> Outcome:
    program = job.program
    defaults = {"RUST_TEST_THREADS": str(2 * len(os.sched_getaffinity(0))), "PROPTEST_RNG_SEED": "1"}
    # containerd, ctr and the registry have small heaps, and would collect them all the time.
    defaults["GOGC"] = "400"
    environment = {**defaults, **os.environ, "CARGO_MANIFEST_DIR": str(program.package)}
    priority = ["chrt", "--idle", "0"] if program.name == BACKGROUND else []
    command = [*priority, str(program.path), "--include-ignored", "--exact", *job.tests]
    command += ["--test-threads=1"] if job.is_quiet else []
    command += ["--nocapture"] if options.nocapture else []

    def on_poll(pid: int) -> None:
        if priority and is_last.is_set():
            raise_priority(pid)

    start = time.monotonic()
    with tempfile.NamedTemporaryFile("a+", prefix=f"shoal-{program.name}-", suffix=".log", errors="replace") as log:
        print(f"tests: {program.name} is running, with its output in {log.name}\n", end="", flush=True)
        try:
            status = run_limited(command, 60 * options.minutes, log, environment, program.package, on_poll)
        finally:
            log.seek(0)
            output = log.read()
            print(f"tests: {program.name} has ended\n{output}\n", end="", flush=True)
    return Outcome(job, status, time.monotonic() - start, output)


def run_all(jobs: list[Job], options: argparse.Namespace) -> list[Outcome]:
    is_last = threading.Event()
    pool = ThreadPoolExecutor(options.jobs)
    background = ThreadPoolExecutor(1)
    side_by_side = [job for job in jobs if not job.is_quiet]
    try:
        runs = [
            (background if job.program.name == BACKGROUND else pool).submit(run, job, options, is_last)
            for job in side_by_side
        ]
        # Not by joining the threads: after an interrupted join, Python no longer waits for their cleanup.
        wait(ended for job, ended in zip(side_by_side, runs) if job.program.name != BACKGROUND)
        is_last.set()
        outcomes = [ended.result() for ended in runs]
    finally:
        pool.shutdown(cancel_futures=True)
        background.shutdown()
    return outcomes + [run(job, options, is_last) for job in jobs if job.is_quiet]


def jobs_of(program: Program, filters: list[str], marks: list[Mark]) -> list[Job]:
    tests = {name: mark for name, mark in marked_tests(program.path, filters).items() if mark in marks}
    quiet = [name for name, mark in tests.items() if mark == Mark.QUIET]
    others = [name for name in tests if name not in quiet]
    return [job for job in (Job(program, others, is_quiet=False), Job(program, quiet, is_quiet=True)) if job.tests]


def parse_options() -> argparse.Namespace:
    def marks(text: str) -> list[Mark]:
        return list(Mark) if text == "all" else [Mark(word) for word in text.split(",")]

    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("filters", nargs="*", help="only the tests whose names contain one of these")
    add("--skip", action="append", default=[], metavar="FILTER", help="not the tests whose names contain this")
    add("--marks", type=marks, default="none", metavar="{all|none,slow,tool,quiet}", help="the tests with these marks (default: none)")
    add("--programs", default=".*", metavar="REGEX", help="only the test programs with such a name")
    add("--since", metavar="COMMIT", help="only the crates with files that differ from this commit")
    add("--jobs", type=int, default=2, help="test programs at a time, besides the simulator (default: %(default)s)")
    add("--minutes", type=float, default=45, help="the time limit of each test program (default: %(default)s)")
    add("--nocapture", action="store_true", help="also show what passing tests print")
    add("--list", action="store_true", help="build the tests, and only list them")
    options = parser.parse_intermixed_args()
    if options.jobs < 1 or not options.minutes > 0:
        parser.error("--jobs and --minutes must be above 0")
    try:
        re.compile(options.programs)
    except re.error as error:
        parser.error(f"--programs is no regular expression: {error}")
    return options


def main() -> int:
    options = parse_options()
    selection = select(options.since) if options.since else None
    if selection and not (selection.packages or selection.system_filters):
        print(f"tests: no file differs from {options.since}; name an earlier commit, as in `make quick SINCE=HEAD~`")
        return 0
    jobs: list[Job] = []
    for program in build(selection.cargo_flags() if selection else ["--tests"]):
        if re.fullmatch(options.programs, program.name) and (selection is None or selection.includes(program)):
            changed = selection.system_filters if selection and program.name == "system" else []
            filters = changed + options.filters + [f"--skip={text}" for text in options.skip]
            jobs += jobs_of(program, filters, options.marks)
    if not jobs:
        sys.exit("tests: no test is selected; `tests/run.py --marks all --list` shows all programs and tests")
    if options.list:
        print("\n".join(f"{job.program.name} {test}" for job in jobs for test in job.tests))
        return 0

    outcomes = run_all(jobs, options)
    for check in skipped_checks("\n".join(outcome.output for outcome in outcomes)):
        print(f"skipped: {check}")
    for outcome in sorted(outcomes, key=lambda it: (it.is_failure(), it.seconds)):
        print(f"program {outcome.job.program.name:20} {outcome.seconds:5.0f} s  {outcome.verdict()}")
    return int(any(outcome.is_failure() for outcome in outcomes))


if __name__ == "__main__":
    run_main(main)
