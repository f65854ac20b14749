"""Finds the tests that a change touches, for `make quick`."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .catalog import Test
from .process import ROOT, output_of

SYSTEM = ROOT / "tests/system"
# The system tests that read the manual, the chart and the lists of tests.
DOCUMENT_TESTS = ["manual::", "promises::", "chart::"]


@dataclass(frozen=True)
class Change:
    """What a change touches."""

    # The targets of each package, by its directory.
    packages: dict[Path, list[dict[str, Any]]]
    system_filters: list[str]

    def cargo_flags(self) -> list[str]:
        # Selecting packages would change the features of dependencies, and compile those again.
        if self.system_filters:
            return ["--tests"]
        targets = [target for targets in self.packages.values() for target in targets if target["test"]]
        return ["--lib"] + [f"--{it['kind'][0]}={it['name']}" for it in targets if it["kind"] != ["lib"]]

    def touches(self, test: Test) -> bool:
        if test.program.name == "system":
            return any(text in test.name for text in self.system_filters)
        return test.program.package in self.packages


def change_since(base: str) -> Change:
    names = output_of("git", "diff", "-z", "--name-only", "--no-renames", base, "--")
    names += output_of("git", "ls-files", "-z", "--others", "--exclude-standard")
    metadata = json.loads(output_of("cargo", "metadata", "--no-deps", "--format-version=1"))
    known = {Path(package["manifest_path"]).parent: package["targets"] for package in metadata["packages"]}
    packages: dict[Path, list[dict[str, Any]]] = {}
    filters: set[str] = set()
    for file in (ROOT / name for name in names.split("\0") if name):
        package = next((directory for directory in file.parents if directory in known), None)
        if file.is_relative_to(SYSTEM) and file.suffix == ".rs":
            filters.add("::".join(file.relative_to(SYSTEM).with_suffix("").parts[:2]) + "::")
        elif file.parent == ROOT and file.stem == "Cargo":
            packages.update(known)
        elif package is None or file.suffix in (".md", ".txt"):
            filters.update(DOCUMENT_TESTS)
        else:
            packages[package] = known[package]
    return Change(packages, sorted(filters))
