"""Finds out which stage runs which test."""

import shlex

from .catalog import Test
from .results import Stage
from .selection import select, selection_parser
from .stages import RUN, SIMULATIONS, SOAK


def tests_of(stage: Stage, tests: list[Test]) -> set[Test]:
    found: set[Test] = set()
    for command in stage.commands:
        if RUN in command:
            arguments = shlex.split(command.partition(RUN)[2])
            found.update(select(tests, selection_parser().parse_intermixed_args(arguments)))
        elif command == f"{SIMULATIONS} -- --include-ignored":
            found.update(test for test in tests if test.program.name == "crowds")
    return found


def is_soak(test: Test) -> bool:
    return any(text in test.name for text in SOAK)


def unstaged(stages: list[Stage], tests: list[Test]) -> list[Test]:
    staged = {test for stage in stages for test in tests_of(stage, tests)}
    return [test for test in tests if test not in staged and not is_soak(test)]


def coverage_table(stages: list[Stage], tests: list[Test]) -> str:
    counts = {stage.name: len(tests_of(stage, tests)) for stage in stages}
    counts["make soak"] = sum(map(is_soak, tests))
    lines = [f"{'stage':14} {'tests':>7}", *(f"{name:14} {count:7}" for name, count in counts.items() if count)]
    missing = [f"in NO stage: {test}" for test in unstaged(stages, tests)]
    return "\n".join(lines + (missing or [f"Each of the {len(tests)} tests is in at least one of these."]))
