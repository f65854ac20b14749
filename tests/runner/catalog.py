"""Builds the test programs, and lists their tests."""

import json
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from .marks import Mark, marked_tests
from .process import ROOT, output_of

# These have the longest tests, which must start first even if no times are recorded.
LONGEST = ["system", "backend", "mount", "snapshotter"]
# `make test` runs nothing of these packages. The stages build and lint them.
CORE_FLAGS = ["--tests", "--exclude=shoal-bench", "--exclude=shoal-campaign"]


@dataclass(frozen=True)
class Program:
    name: str
    path: Path
    package: Path


@dataclass(frozen=True)
class Test:
    program: Program
    name: str
    mark: Mark

    def __str__(self) -> str:
        return f"{self.program.name} {self.name}"


def build_tests(cargo_flags: Sequence[str] = ("--tests",)) -> list[Test]:
    """Fails on any warning."""
    tests: list[Test] = []
    for program in _build(cargo_flags):
        tests += [Test(program, name, mark) for name, mark in marked_tests(program.path).items()]
    return tests


def _build(flags: Sequence[str]) -> list[Program]:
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
    return sorted(programs, key=lambda it: ((LONGEST + [it.name]).index(it.name), it.name))
