#!/usr/bin/env python3
"""Builds the tests, fails on any warning, and runs the test programs side by side: most tests wait for other programs."""

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
SYSTEM = ROOT / "tests/system"
# These take longest, and so start first.
LONGEST = ["system", "backend", "mount", "snapshotter"]
# The simulator keeps every core busy and has a clock of its own. It runs beside the others, on the time that they leave.
BACKGROUND = "crowds"
POLL_SECONDS = 0.5
# The system tests that read the manual, the chart and the lists of tests.
DOCUMENT_TESTS = ["manual::", "promises::", "chart::"]


@dataclass(frozen=True)
class Program:
    name: str
    path: Path
    package: Path


@dataclass(frozen=True)
class Outcome:
    program: Program
    status: int
    seconds: float
    output: str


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


def output_of(*command: str) -> str:
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, errors="surrogateescape")
    if done.returncode != 0:
        sys.exit(f"tests: `{' '.join(command)}` has failed")
    return done.stdout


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


def run(program: Program, arguments: list[str], is_last: threading.Event) -> Outcome:
    defaults = {"RUST_TEST_THREADS": str(2 * len(os.sched_getaffinity(0))), "PROPTEST_RNG_SEED": "1"}
    # containerd, ctr and the registry have small heaps, and would collect them all the time.
    defaults["GOGC"] = "400"
    environment = {**defaults, **os.environ, "CARGO_MANIFEST_DIR": str(program.package)}
    priority = ["chrt", "--idle", "0"] if program.name == BACKGROUND else []
    command = [*priority, str(program.path), *arguments]
    start = time.monotonic()
    # A file, which can be followed, and which a daemon that outlives its test cannot keep from ending.
    with tempfile.NamedTemporaryFile("w+", prefix=f"shoal-{program.name}-", suffix=".log", errors="replace") as log:
        print(f"tests: {program.name} is running, with its output in {log.name}\n", end="", flush=True)
        process = subprocess.Popen(command, cwd=program.package, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        while priority and process.poll() is None:
            if is_last.is_set():
                raise_priority(process.pid)
            time.sleep(POLL_SECONDS)
        status = process.wait()
        log.seek(0)
        return Outcome(program, status, time.monotonic() - start, log.read())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--since", metavar="COMMIT", help="test only the crates with files that differ from this commit")
    parser.add_argument("--jobs", type=int, default=2, help="test programs at a time, besides the simulator (default: %(default)s)")
    parser.add_argument("arguments", nargs="*", help="filters for each test program, and after -- its flags")
    options = parser.parse_args()

    selection = select(options.since) if options.since else None
    if selection and not (selection.packages or selection.system_filters):
        print(f"tests: no file differs from {options.since}; name an earlier commit, as in `make quick SINCE=HEAD~`")
        return 0
    programs = build(selection.cargo_flags() if selection else ["--tests"])
    programs = [program for program in programs if selection is None or selection.includes(program)]
    if not programs:
        sys.exit("tests: the changed crates have no tests of their own; run `make test`")
    filters = {"system": selection.system_filters} if selection else {}

    outcomes: list[Outcome] = []
    pool = ThreadPoolExecutor(options.jobs)
    background = ThreadPoolExecutor(1)
    is_last = threading.Event()
    if len(programs) == 1:
        is_last.set()
    try:
        runs = []
        for program in programs:
            executor = background if program.name == BACKGROUND else pool
            runs.append(executor.submit(run, program, filters.get(program.name, []) + options.arguments, is_last))
        for ended in as_completed(runs):
            outcomes.append(ended.result())
            if len(outcomes) == len(programs) - 1:
                is_last.set()
            print(f"tests: {outcomes[-1].program.name} has ended\n{outcomes[-1].output}", flush=True)
    finally:
        pool.shutdown(cancel_futures=True)
        background.shutdown()
    for outcome in sorted(outcomes, key=lambda it: (it.status != 0, it.seconds)):
        verdict = "green" if outcome.status == 0 else f"FAILED with status {outcome.status}"
        print(f"program {outcome.program.name:20} {outcome.seconds:5.0f} s  {verdict}")
    return int(any(outcome.status != 0 for outcome in outcomes))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("tests: interrupted")
