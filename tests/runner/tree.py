"""Fingerprints of the parts of the work tree that a stage reads. They depend on contents, not on commits or times."""

import hashlib
import os
import re
from collections.abc import Iterator
from enum import Flag, auto
from pathlib import Path

from .process import output_of


class Part(Flag):
    # Every file that is in no other part.
    CODE = auto()
    # The Kubernetes lab and its scenes.
    LAB = auto()
    # The sources of the system tests, the campaign, the benches and the demo, which no other program is built from.
    SYSTEM_TESTS = auto()
    # The integration tests of the product's crates.
    CRATE_TESTS = auto()
    # The simulator and the mutation test.
    SIMULATOR = auto()
    # The `sh` blocks of the manual, with their pages and headings.
    COMMANDS = auto()
    # Markdown, the index of promises, and what only the runner's own tests read.
    PROSE = auto()


def part_of(name: str) -> Part:
    # A stage's own commands are part of its fingerprint, so the list of stages need not be.
    if name.endswith(".md") or re.match(r"tests/(promises\.txt|core\.toml|(all|hunt)\.py|runner/(stages|results|coverage|hunting|test_\w+)\.py)", name):
        return Part.PROSE
    if re.match(r"tests/k8s/(?!alerts)", name):
        return Part.LAB
    # The snapshotter's tests include procfs.rs.
    if re.match(r"tests/(system|harness|campaign|bench|demo)/(?!Cargo|procfs)", name):
        return Part.SYSTEM_TESTS
    if re.match(r"(convert|nydusd|p2p-backend|rafs|snapshotter)/tests/", name):
        return Part.CRATE_TESTS
    if re.match(r"tests/swarm/(?!Cargo)", name):
        return Part.SIMULATOR
    return Part.CODE


def commands_of(page: bytes) -> Iterator[bytes]:
    heading = b""
    for found in re.finditer(rb"^#[^\n]*|^ *```(\w*).*?^ *```", page, re.MULTILINE | re.DOTALL):
        if found[1] is None:
            heading = found[0]
        elif found[1] == b"sh":
            yield heading + found[0]


class Tree:
    """The files that Git tracks or would add, as they are now."""

    def __init__(self, root: Path) -> None:
        self._hashes = {part: hashlib.sha256() for part in Part}
        self._root = root
        self._files: dict[str, os.stat_result] = {}
        names = output_of("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=root)
        for name in sorted(set(names.split("\0"))):
            path = root / name
            if path.is_symlink():
                self._add(part_of(name), name, os.fsencode(path.readlink()))
            elif path.is_file():
                self._files[name] = path.stat()
                content = path.read_bytes()
                self._add(part_of(name), name, bytes([path.stat().st_mode & 0o100]) + content)
                if name == "README.md" or (name.startswith("docs/") and name.endswith(".md")):
                    for block in commands_of(content):
                        self._add(Part.COMMANDS, name, block)

    def _add(self, part: Part, name: str, content: bytes) -> None:
        self._hashes[part].update(os.fsencode(name) + b"\0" + hashlib.sha256(content).digest())

    def touch_backdated(self) -> None:
        """Cargo compares times, and would miss what `mv` or `cp -p` has put in place."""
        for name, status in self._files.items():
            if status.st_ctime - status.st_mtime > 1:
                (self._root / name).touch()

    def written_since(self, earlier: "Tree", parts: Part) -> list[str]:
        """Also names the files that have their earlier content again."""
        now, then = ({(name, it.st_ctime_ns) for name, it in tree._files.items()} for tree in (self, earlier))
        return sorted({name for name, _ in now ^ then if part_of(name) in parts})

    def fingerprint(self, parts: Part) -> str:
        return "".join(self._hashes[part].hexdigest() for part in parts)
