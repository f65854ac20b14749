"""The options that select tests."""

import argparse
import re

from .catalog import Test
from .core import core_tests
from .marks import Mark


def selection_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(add_help=False)
    add = parser.add_argument
    add("filters", nargs="*", help="only the tests whose names contain one of these")
    add("--core", action="store_true", help="only the tests of `make test`")
    add("--skip", action="append", default=[], metavar="FILTER", help="not the tests whose names contain this")
    add("--marks", type=_marks, default="none", metavar="{all|none,slow,tool,quiet}", help="the tests with these marks (default: none)")
    add("--programs", type=_pattern, default=".*", metavar="REGEX", help="only the test programs with such a name")
    return parser


def select(tests: list[Test], options: argparse.Namespace) -> list[Test]:
    def is_selected(test: Test) -> bool:
        is_named = not options.filters or any(text in test.name for text in options.filters)
        is_skipped = any(text in test.name for text in options.skip)
        return is_named and not is_skipped and test.mark in options.marks and bool(options.programs.fullmatch(test.program.name))

    return list(filter(is_selected, core_tests(tests) if options.core else tests))


def unused_filters(tests: list[Test], options: argparse.Namespace) -> list[str]:
    """Explains each filter that is mistyped, or that matches only tests with other marks."""
    complaints: list[str] = []
    for text in options.filters:
        marks = {test.mark for test in tests if text in test.name}
        if not marks:
            complaints.append(f"no test has {text!r} in its name")
        elif marks.isdisjoint(options.marks):
            complaints.append(f"the tests with {text!r} in their names need `--marks {','.join(sorted(marks))}`")
    return complaints


def _marks(text: str) -> list[Mark]:
    try:
        return list(Mark) if text == "all" else [Mark(word) for word in text.split(",")]
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is neither `all` nor a list of {', '.join(Mark)}") from None


def _pattern(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text)
    except re.error as error:
        raise argparse.ArgumentTypeError(f"{text!r} is no regular expression: {error}") from None
