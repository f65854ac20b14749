"""The record of how long each test took when it last passed."""

import math
import os
import re
from pathlib import Path

from .catalog import Test
from .execution import Outcome
from .marks import Mark

HEADER = "seconds\tprocessor\ttest"
ROW = re.compile(r"^(\d+\.\d+)\t(\d+\.\d+)\t(.+)$", re.MULTILINE)


class Times:
    def __init__(self, path: Path) -> None:
        self.path = path

    def longest_first(self, tests: list[Test]) -> list[Test]:
        """A long test that started last would keep all other cores idle. A test without a record may be long, a slow one most likely."""
        seconds = {name: times[0] for name, times in self._read().items()}
        return sorted(tests, key=lambda test: (-seconds.get(str(test), math.inf), test.mark != Mark.SLOW))

    def record(self, outcomes: list[Outcome]) -> None:
        rows = self._read()
        for outcome in outcomes:
            if not outcome.is_failure():
                rows[str(outcome.test)] = (outcome.exit.seconds, outcome.exit.processor_seconds)
        slowest_first = sorted(rows.items(), key=lambda row: row[1], reverse=True)
        lines = [f"{seconds:.2f}\t{processor:.2f}\t{name}" for name, (seconds, processor) in slowest_first]
        self.path.parent.mkdir(parents=True, exist_ok=True)
        unfinished = self.path.with_suffix(f".{os.getpid()}")
        unfinished.write_text("\n".join([HEADER, *lines, ""]))
        unfinished.rename(self.path)

    def _read(self) -> dict[str, tuple[float, float]]:
        text = self.path.read_text(errors="replace") if self.path.exists() else ""
        return {name: (float(seconds), float(processor)) for seconds, processor, name in ROW.findall(text)}
