"""Runs each test in a process of its own, several at a time."""

import os
import tempfile
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from .catalog import Test
from .marks import Mark, skipped_checks
from .process import Exit, run_timed, sandbox

DEFAULT_VARIABLES = {
    "PROPTEST_RNG_SEED": "1",
    # containerd, ctr and the registry have small heaps, and would collect them all the time.
    "GOGC": "400",
    # With one thread, a test would run on the main thread, and could not name itself when it is skipped.
    "RUST_TEST_THREADS": "2",
}


@dataclass(frozen=True)
class Outcome:
    test: Test
    exit: Exit
    output: str

    def is_failure(self) -> bool:
        return self.exit.status != 0 or "test result: ok. 1 passed" not in self.output

    def is_skipped(self) -> bool:
        return not self.is_failure() and bool(skipped_checks(self.output))

    def verdict(self) -> str:
        if self.exit.status is None:
            return "FAILED: its time was up"
        if self.exit.status != 0:
            return f"FAILED with status {self.exit.status}"
        if self.is_failure():
            return "FAILED: its program has exited before the test's end"
        return "skipped" if self.is_skipped() else "ok"


@dataclass(frozen=True)
class Executor:
    jobs: int
    # The limit of each test.
    seconds: float
    shows_output: bool = False

    def run(self, tests: list[Test]) -> list[Outcome]:
        """Starts the tests in their order. The quiet ones follow the others, one at a time."""
        quiet = [test for test in tests if test.mark == Mark.QUIET]
        others = [test for test in tests if test.mark != Mark.QUIET]
        return self._run_side_by_side(others, self.jobs) + self._run_side_by_side(quiet, 1)

    def _run_side_by_side(self, tests: list[Test], jobs: int) -> list[Outcome]:
        with sandbox({**DEFAULT_VARIABLES, **os.environ}) as environment:
            environment["SHOAL_BUILT"] = environment["TMPDIR"] + "/built"
            pool = ThreadPoolExecutor(jobs)
            try:
                # Not by joining the threads: after an interrupted join, Python no longer waits for their cleanup.
                return list(pool.map(lambda test: self._run_one(test, environment), tests))
            finally:
                pool.shutdown(cancel_futures=True)

    def _run_one(self, test: Test, environment: Mapping[str, str]) -> Outcome:
        package = test.program.package
        # Captured output would be lost if the time is up.
        command = [str(test.program.path), "--include-ignored", "--nocapture", "--exact", test.name]
        with tempfile.TemporaryFile("a+", errors="replace") as log:
            try:
                ended = run_timed(command, self.seconds, log, {**environment, "CARGO_MANIFEST_DIR": str(package)}, package)
            except KeyboardInterrupt:
                print(f"test {test} ... interrupted\n", end="", flush=True)
                raise
            log.seek(0)
            outcome = Outcome(test, ended, log.read())
        report = f"test {test} ... {outcome.verdict()} ({ended.seconds:.1f} s)\n"
        if outcome.is_failure() or self.shows_output:
            # It is indented, so that none of its lines is taken for a verdict.
            report += "".join(f"    {line}\n" for line in outcome.output.splitlines())
        # One write keeps the reports of several threads apart.
        print(report, end="", flush=True)
        return outcome
