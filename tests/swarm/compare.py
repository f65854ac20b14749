#!/usr/bin/env python3
"""compare.py [--against COMMIT] FLAG...: runs this tree's simulator and the last release's with the same flags and seeds.

It fails if a run breaks an invariant, or if a scenario's median of a cost has grown by more than a tenth. `--no-run` only builds both.
"""

import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "compared"
TOLERANCE = 0.1
RUN = re.compile(
    r"(?P<name>.+?) +seed \d+: egress (?P<egress>\S+) .* slowest (?P<seconds>\S+) s .* stall (?P<pause>\S+) msgs (?P<messages>\S+) "
)
LINK = re.compile(r"  the second half used (\d+) % of the link")
# A smaller change of a cost does not count, because it is within the printed digits or a few ticks.
NEGLIGIBLE = {"egress": 0.0, "seconds": 0.1, "pause": 0.1, "messages": 0.1, "idle link, %": 2.0}
# What a decision since that release is known to cost, as a share of the median. An entry ends with the next release.
ACCEPTED: dict[tuple[str, str, str], float] = {}

Costs = dict[tuple[str, str], list[float]]


def build(source: Path, name: str) -> Path:
    command = ["cargo", "build", "--quiet", "--release", "--locked", "-p", "nydus-swarm", "--target-dir", str(TARGET)]
    subprocess.run(command, cwd=source, check=True)
    return Path(shutil.copy(TARGET / "release/shoal-swarm", TARGET / name))


def build_commit(commit: str) -> Path:
    if (TARGET / commit).exists():
        return TARGET / commit
    with tempfile.TemporaryDirectory() as source:
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        subprocess.run(["tar", "-x", "--touch", "-C", source], input=archive, check=True)
        return build(Path(source), commit)


def costs_in(output: str) -> Costs:
    """Returns the figure of each seed, by scenario and cost."""
    costs: Costs = defaultdict(list)
    name = ""
    for line in output.splitlines():
        if run := RUN.match(line):
            figures = run.groupdict()
            name = figures.pop("name")
            for cost, figure in figures.items():
                costs[name, cost].append(float(figure))
        elif link := LINK.match(line):
            costs[name, "idle link, %"].append(100 - float(link[1]))
    return costs


def simulate(programs: list[Path], flags: list[str]) -> list[str]:
    """Runs them at the same time, and returns what they print."""
    logs = [program.with_suffix(".log") for program in programs]
    runs = [subprocess.Popen([program, *flags], stdout=log.open("w")) for program, log in zip(programs, logs)]
    # Status 1 also stands for a single seed above a limit.
    if max(abs(run.wait()) for run in runs) > 1:
        sys.exit("a simulator has crashed")
    return [log.read_text() for log in logs]


def main() -> int:
    flags = sys.argv[1:]
    commit = re.findall(r"^RELEASED := (\w+)", (ROOT / "Makefile").read_text(), re.MULTILINE)[0]
    if flags[:1] == ["--against"]:
        commit, flags = flags[1], flags[2:]
    programs = [build_commit(commit), build(ROOT, "current")]
    if flags == ["--no-run"]:
        return 0
    earlier_output, output = simulate(programs, flags)
    earlier, current = costs_in(earlier_output), costs_in(output)
    compared = [key for key in current if key in earlier]
    if not compared:
        sys.exit("the two have no scenario in common")

    failures = [line.strip() for line in output.splitlines() if "broken invariant" in line]
    for name, cost in compared:
        before, after = statistics.median(earlier[name, cost]), statistics.median(current[name, cost])
        line = f"{name}, {cost}: {before:.3f} at {commit}, {after:.3f} now"
        tolerance = ACCEPTED.get((commit, name, cost), TOLERANCE)
        if after - before > max(before * tolerance, NEGLIGIBLE[cost]):
            failures.append(line)
        elif after != before:
            print(line)
    for failure in failures:
        print(f"WRONG: {failure}")
    print(f"{len(compared)} medians are compared, and {len(failures)} things are wrong; the runs are in {TARGET}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
