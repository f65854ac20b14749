"""Repeats commands beside busy threads, and counts what fails."""

import contextlib
import os
import re
import subprocess
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from .marks import skipped_checks
from .process import ROOT
from .results import STAGE_SECONDS, execute

# As tests/run.py, cargo and the Kubernetes lab report a failure.
FAILURE = re.compile(r"^(?:test (.+?) \.\.\.|(scene .+?):) FAILED", re.MULTILINE)
ALL_SKIPPED = re.compile(r"^tests: 0 passed, 0 failed", re.MULTILINE)


@contextlib.contextmanager
def busy_threads(count: int) -> Iterator[list[int]]:
    """Yields their process IDs. They stay in this session, because the kernel shares the processor evenly among sessions."""
    with contextlib.ExitStack() as stack:
        pids: list[int] = []
        for _ in range(count):
            loop = stack.enter_context(subprocess.Popen(["setpriv", "--pdeathsig", "KILL", "sh", "-c", "while :; do :; done"]))
            stack.callback(loop.kill)
            pids.append(loop.pid)
        yield pids


@dataclass
class Hunt:
    commands: list[str]
    environment: Mapping[str, str]
    logs: Path
    rounds: int = 0
    # The logs of the rounds in which each test has failed.
    failures: dict[str, list[Path]] = field(default_factory=dict)
    skipped: set[str] = field(default_factory=set)

    def run(self, rounds: int, busy: int) -> None:
        slowdown = 1 + busy / len(os.sched_getaffinity(0))
        with busy_threads(busy):
            for _ in range(rounds):
                self._run_round(slowdown * STAGE_SECONDS)

    def _run_round(self, seconds: float) -> None:
        log = self.logs / f"{self.rounds + 1}.log"
        start = time.monotonic()
        failed_commands = execute(self.commands, seconds, log, self.environment, ROOT)
        output = log.read_text(errors="replace")
        self.rounds += 1
        self.skipped.update(skipped_checks(output))
        if ALL_SKIPPED.search(output):
            failed_commands.append("every selected test was skipped")
        if failed_commands:
            named = {test or scene for test, scene in FAILURE.findall(output)}
            for name in named or failed_commands:
                self.failures.setdefault(name, []).append(log)
        print(f"round {self.rounds}: {'RED' if failed_commands else 'passed'}, {time.monotonic() - start:.0f} s", flush=True)

    def report(self) -> str:
        lines = [f"skipped: {check}" for check in sorted(self.skipped)]
        for name, logs in sorted(self.failures.items(), key=lambda it: (-len(it[1]), it[0])):
            lines.append(f"{len(logs)} of {self.rounds}: {name}, first in {logs[0]}")
        red = {log for logs in self.failures.values() for log in logs}
        return "\n".join([*lines, f"hunt: {len(red)} of {self.rounds} rounds have failed"])
