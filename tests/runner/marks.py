"""Reads the marks of tests from their programs: `#[ignore = "MARK: REASON"]`."""

import re
import sys
from enum import StrEnum
from pathlib import Path

from .process import output_of


class Mark(StrEnum):
    NONE = "none"
    SLOW = "slow"
    TOOL = "tool"
    QUIET = "quiet"


def marked_tests(program: Path) -> dict[str, Mark]:
    def ask(*arguments: str) -> str:
        return output_of("timeout", "120", str(program), *arguments)

    def listed(*flags: str) -> list[str]:
        return re.findall(r"^(.+): test$", ask("--list", *flags), re.MULTILINE)

    tests = dict.fromkeys(listed(), Mark.NONE)
    ignored = listed("--ignored")
    # A list has no reasons. A run of only ignored tests prints them, and runs nothing.
    report = ask("--exact", *ignored) if ignored else ""
    for name in ignored:
        found = re.search(rf"^test {re.escape(name)} .*ignored, (slow|tool|quiet): .", report, re.MULTILINE)
        if not found:
            sys.exit(f"tests: no stage would run {name}: begin the reason of its #[ignore] with `slow: `, `tool: ` or `quiet: `")
        tests[name] = Mark(found[1])
    return tests


def skipped_checks(output: str) -> list[str]:
    return sorted(set(re.findall(r"^skipped: (.+)", output, re.MULTILINE)))
