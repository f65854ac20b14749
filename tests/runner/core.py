"""Reads tests/core.toml, which says what `make test` runs."""

import sys
import tomllib
from fnmatch import fnmatchcase
from pathlib import Path

from .catalog import Test
from .marks import Mark
from .process import ROOT


def core_tests(tests: list[Test], path: Path = ROOT / "tests/core.toml") -> list[Test]:
    """Fails for a pattern that matches no test: a journey must not drop out because it was renamed or marked."""
    try:
        tables = tomllib.loads(path.read_text(encoding="utf-8-sig"))
    except (OSError, ValueError) as error:
        sys.exit(f"tests: cannot read {path}: {error}")
    if set(tables) != {"exclude", "include"} or not all(isinstance(table, dict) for table in tables.values()):
        sys.exit(f"tests: {path} must have exactly the tables [exclude] and [include]")
    unmarked = [test for test in tests if test.mark == Mark.NONE]
    programs = {test.program.name for test in tests}

    def matching(patterns: dict[str, str]) -> set[Test]:
        found: set[Test] = set()
        for pattern in patterns:
            matches = {test for test in unmarked if fnmatchcase(str(test), pattern)}
            if not matches:
                hint = "" if pattern.partition(" ")[0] in programs else ", and does not begin with the name of a test program"
                sys.exit(f"tests: `{pattern}` in {path} matches no test without a mark{hint}; see `tests/run.py --list`")
            found |= matches
        return found

    left_out = matching(tables["exclude"]) - matching(tables["include"])
    return [test for test in unmarked if test not in left_out]
