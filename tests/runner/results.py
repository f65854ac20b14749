"""Runs stages, and keeps each result under the fingerprint of what was tested."""

import hashlib
import json
import os
import re
import sys
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path

from .etc import Etc
from .marks import skipped_checks
from .process import output_of, run_limited
from .tree import Part, Tree

# While one stage waits for its last tests, or for timers, another uses the processors.
STAGES_AT_A_TIME = 2
# These only end a hang. A stage is meant to take half an hour at most.
STAGE_SECONDS = 60 * 60
PREPARATION_SECONDS = 120 * 60
# Variables that select tests or programs, or rewrite expectations. With one of them a stage would not be that stage.
WITHHELD = ("SHOAL_", "INSTA_", "PROPTEST_", "RUST_TEST_", "NYDUSD", "CTD", "HELM")
# What `make test-all` hands down to a `make` within a stage, which would then take other flags and print other lines than an operator's.
OF_OUTER_MAKE = ("MAKEFLAGS", "GNUMAKEFLAGS", "MAKELEVEL")
# Variables that change how the programs are compiled or run.
BUILD_VARIABLE = re.compile(r"\w*RUST(DOC)?FLAGS|RUSTC|C(XX)?FLAGS|CARGO_PROFILE_\w+|CARGO_TARGET_\w+_(RUNNER|LINKER)")
CAUSE = re.compile(r"^(?:(?:test|scene) .*FAILED|campaign: RED|tests: no |tests: the build).*", re.MULTILINE)


@dataclass(frozen=True)
class Stage:
    name: str
    reads: Part
    # Lines of bash. Each command runs even if an earlier one has failed.
    commands: list[str]
    # Installs and compiles. That is not timed.
    preparation: list[str]
    # No other stage runs beside it.
    is_alone: bool = False


@dataclass(frozen=True)
class Attempt:
    """A stage after its preparation."""

    stage: Stage
    tree: Tree
    log: Path
    # Those of the preparation.
    failures: list[str]


@dataclass(frozen=True)
class Result:
    failures: list[str]
    skipped: list[str]
    # In seconds since the epoch.
    start: float
    seconds: float
    log: str

    def verdict(self) -> str:
        return "RED" if self.failures else f"{len(self.skipped)} skipped" if self.skipped else "green"


def elapsed(results: list[Result]) -> float:
    """Returns the seconds in which at least one of them ran."""
    seconds = 0.0
    counted_until = 0.0
    for result in sorted(results, key=lambda it: it.start):
        end = result.start + result.seconds
        seconds += max(0, end - max(result.start, counted_until))
        counted_until = max(counted_until, end)
    return seconds


def stage_environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith(WITHHELD + OF_OUTER_MAKE)}


def execute(commands: list[str], seconds: float, path: Path, environment: Mapping[str, str], root: Path) -> list[str]:
    """Runs lines of bash with their output in `path`, and describes those that have failed."""
    deadline = time.monotonic() + seconds
    failures: list[str] = []
    with path.open("a") as log:
        for command in commands:
            print(f"\n$ {command}", file=log, flush=True)
            script = ["bash", "-euo", "pipefail", "-c", command]
            status = run_limited(script, deadline - time.monotonic(), log, environment, root)
            if status is None:
                return [*failures, f"the time was up in `{command}`"]
            if status != 0:
                failures.append(f"status {status} of `{command}`")
    return failures


class Results:
    def __init__(self, root: Path, directory: Path) -> None:
        self._root = root
        self._directory = directory
        self._compiler = output_of("rustc", "-vV", cwd=root)
        self._flags = sorted(it for it in os.environ.items() if BUILD_VARIABLE.fullmatch(it[0]))

    def _place(self, stage: Stage, tree: Tree) -> Path:
        tested = json.dumps([tree.fingerprint(stage.reads), stage.commands, self._compiler, self._flags])
        return self._directory / f"{stage.name}-{hashlib.sha256(tested.encode()).hexdigest()[:16]}"

    def _history(self, stage: Stage, tree: Tree) -> list[Result]:
        history: list[Result] = []
        for path in sorted(self._place(stage, tree).glob("*.json")):
            try:
                history.append(Result(**json.loads(path.read_bytes())))
            except (ValueError, TypeError) as error:
                history.append(Result([f"its record is damaged ({error}); run it again"], [], 0, 0, str(path)))
        return history

    def pending(self, stages: list[Stage]) -> list[Stage]:
        """Those that have not run come first, so that a red one does not keep short sittings from reaching them."""
        tree = Tree(self._root)
        histories = [(stage, self._history(stage, tree)) for stage in stages]
        red = [stage for stage, history in histories if history and history[-1].failures]
        return [stage for stage, history in histories if not history] + red

    def run(self, *stages: Stage) -> None:
        """Prepares all stages first, because an installation changes /etc, and a build would slow a stage."""
        Tree(self._root).touch_backdated()
        attempts = [self._prepare(stage) for stage in stages]
        pool = ThreadPoolExecutor(STAGES_AT_A_TIME)
        try:
            list(pool.map(self._run_prepared, [it for it in attempts if not it.stage.is_alone]))
        finally:
            pool.shutdown(cancel_futures=True)
        for attempt in attempts:
            if attempt.stage.is_alone:
                self._run_prepared(attempt)

    def _prepare(self, stage: Stage) -> Attempt:
        tree = Tree(self._root)
        place = self._place(stage, tree)
        place.mkdir(parents=True, exist_ok=True)
        number = max((int(path.stem) for path in place.glob("[0-9][0-9][0-9][0-9].*")), default=0) + 1
        log = place / f"{number:04}.log"
        print(f"stage {stage.name} is being prepared, with its output in {log}", flush=True)
        failures = execute(stage.preparation, PREPARATION_SECONDS, log, stage_environment(), self._root)
        return Attempt(stage, tree, log, failures)

    def _run_prepared(self, attempt: Attempt) -> None:
        stage = attempt.stage
        log = attempt.log
        print(f"stage {stage.name} is running", flush=True)
        etc = Etc()
        start = time.time()
        failures = attempt.failures or execute(stage.commands, STAGE_SECONDS, log, stage_environment(), self._root)
        failures += etc.failures()
        output = log.read_text(errors="replace")
        causes = CAUSE.findall(output)[:10] if failures else []
        result = Result(causes + failures, skipped_checks(output), start, time.time() - start, str(log))
        after = Tree(self._root)
        written = after.written_since(attempt.tree, stage.reads)
        if written or log.parent != self._place(stage, after):
            name = written[0] if written else "a link or a command of the manual"
            print(f"stage {stage.name}: {result.verdict()}, which does not count: {name} has changed meanwhile", file=sys.stderr)
            return
        unfinished = log.with_suffix(".new")
        unfinished.write_text(json.dumps(asdict(result)))
        unfinished.rename(log.with_suffix(".json"))
        print(f"stage {stage.name}: {result.verdict()}, {result.seconds / 60:.1f} minutes", flush=True)

    def table(self, stages: list[Stage]) -> str:
        tree = Tree(self._root)
        lines = [f"{'stage':14} minutes  result"]
        results: list[Result] = []
        for stage in stages:
            history = self._history(stage, tree)
            logs = sorted(self._place(stage, tree).glob("*.log"))[-1:]
            begun = [f"{'':26}waiting, running, interrupted or not counted: {log}" for log in logs if not log.with_suffix(".json").exists()]
            if not history:
                lines += [f"{stage.name:14} {'':7}  not run", *begun]
                continue
            last = history[-1]
            results.append(last)
            lines.append(f"{stage.name:14} {last.seconds / 60:7.1f}  {last.verdict()}")
            notes = last.skipped + last.failures + ([f"see {last.log}"] if last.failures else [])
            # A second try must not hide a test that fails by chance.
            notes += [f"was red on this tree before: {it.log}" for it in history[:-1] if it.failures]
            lines += [f"{'':26}{note}" for note in notes] + begun

        skipped = {check for result in results for check in result.skipped}
        if any(result.failures for result in results):
            verdict = "RED"
        elif len(results) < len(stages):
            verdict = f"unfinished: {len(stages) - len(results)} of {len(stages)} stages have not run on this tree"
        else:
            verdict = f"no failure, {len(skipped)} skipped" if skipped else "green"
        return "\n".join([*lines, f"{'all':14} {elapsed(results) / 60:7.1f}  {verdict}"])
