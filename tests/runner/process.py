"""Runs a command with a time limit, and removes the processes, mounts and temporary files that it leaves."""

import contextlib
import os
import re
import secrets
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
# What tests/setup/system.sh has unpacked, because the machine lacks it.
SERVERS = TARGET / "servers/usr/bin"
# For a command to end by itself after SIGTERM. A lab is taken down in this time.
GRACE_SECONDS = 60
POLL_SECONDS = 0.5

_is_interrupted = threading.Event()


def run_main(main: Callable[[], int]) -> None:
    """Puts the tools on PATH, and makes the usual signals end the commands of all threads. A second signal does not disturb that."""

    def interrupt(*_: object) -> None:
        if not _is_interrupted.is_set():
            _is_interrupted.set()
            # Not by `print`, which this handler may have interrupted. The terminal may be gone.
            with contextlib.suppress(OSError):
                os.write(2, f"tests: waiting up to {GRACE_SECONDS} s for the tests to end\n".encode())
            raise KeyboardInterrupt

    os.environ["PATH"] += f":{SERVERS}:{CACHE}/shoal-clients/helm/bin"
    os.environ.setdefault("K8S_TOOLS", str(TARGET / "k8s-tools"))
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        # As under nohup.
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, interrupt)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("tests: interrupted")


def output_of(*command: str, cwd: Path = ROOT) -> str:
    done = subprocess.run(command, cwd=cwd, stdout=subprocess.PIPE, text=True, errors="surrogateescape")
    if done.returncode != 0:
        sys.exit(f"tests: `{' '.join(command)}` has failed")
    return done.stdout


@dataclass(frozen=True)
class Exit:
    # None if the time was up.
    status: int | None
    seconds: float
    # Of the command, and of the children that it has waited for.
    processor_seconds: float


def run_limited(command: Sequence[str], seconds: float, log: IO[str], environment: Mapping[str, str], cwd: Path = ROOT) -> int | None:
    """Runs a command in a sandbox of its own. Returns the status, or None if the time was up."""
    with sandbox(environment) as inside:
        return run_timed(command, seconds, log, inside, cwd).status


@contextlib.contextmanager
def sandbox(environment: Mapping[str, str]) -> Iterator[dict[str, str]]:
    """Yields an environment for commands. Afterwards it removes their processes, mounts and temporary files."""
    tag = _new_tag()
    with _temporary_directory(keep="SHOAL_KEEP" in environment) as directory:
        try:
            yield {**environment, tag: "1", "TMPDIR": str(directory)}
        finally:
            _kill(_open_family(tag, None), tag, None)


def run_timed(command: Sequence[str], seconds: float, log: IO[str], environment: Mapping[str, str], cwd: Path) -> Exit:
    """Needs the environment of a sandbox. The log is a file, because a daemon could keep a pipe from ending."""
    tag = _new_tag()
    start = time.monotonic()
    process = subprocess.Popen(
        ["setpriv", "--pdeathsig", "TERM", *command],
        cwd=cwd,
        env={**environment, tag: "1"},
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        # Not a session: the kernel shares the processor evenly among those, however many threads they have.
        process_group=0,
    )
    try:
        if not _await_exit(process.pid, start + seconds):
            return Exit(None, time.monotonic() - start, 0)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        return Exit(process.returncode, time.monotonic() - start, usage.ru_utime + usage.ru_stime)
    finally:
        if process.returncode == 0:
            # The search for daemons takes longer than most tests, so it is left to the sandbox.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        else:
            _end(process, tag)


def _new_tag() -> str:
    """Returns the name of a variable. Daemons leave their parents and sessions, but keep their environment."""
    return f"SHOAL_RUN_{secrets.token_hex(8)}"


def _await_exit(pid: int, deadline: float) -> bool:
    descriptor = os.pidfd_open(pid)
    try:
        exit_event = select.poll()
        exit_event.register(descriptor, select.POLLIN)
        while (left := deadline - time.monotonic()) > 0:
            if _is_interrupted.is_set():
                raise KeyboardInterrupt
            if exit_event.poll(1000 * min(left, POLL_SECONDS)):
                return True
        return False
    finally:
        os.close(descriptor)


def _end(process: subprocess.Popen[bytes], tag: str) -> None:
    # Found first: a container has another environment, and is an orphan once its parent has ended.
    family = _open_family(tag, process.pid)
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGTERM)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(GRACE_SECONDS)
    _kill(family, tag, process.pid)
    process.poll()


def _kill(family: list[int], tag: str, group: int | None) -> None:
    # Again and again, since nydusd and its holder restart each other. One that waits for a dead disk may never end.
    deadline = time.monotonic() + GRACE_SECONDS
    while family:
        for descriptor in family:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(descriptor, signal.SIGKILL)
            os.close(descriptor)
        family = _open_family(tag, group) if time.monotonic() < deadline else []


def _open_family(tag: str, group: int | None) -> list[int]:
    """Returns descriptors of the processes with this variable or in this group, and of their descendants."""
    family: set[int] = set()
    parents: dict[int, int] = {}
    for path in Path("/proc").glob("[0-9]*"):
        # Processes end at any time, and those of other users cannot be read.
        with contextlib.suppress(OSError):
            state, parent, own_group = (path / "stat").read_bytes().rpartition(b") ")[2].split()[:3]
            if state == b"Z":
                continue
            parents[int(path.name)] = int(parent)
            if int(own_group) == group or f"{tag}=1".encode() in (path / "environ").read_bytes().split(b"\0"):
                family.add(int(path.name))
    while children := {pid for pid, parent in parents.items() if parent in family} - family:
        family |= children
    descriptors: list[int] = []
    for pid in sorted(family):
        with contextlib.suppress(ProcessLookupError):
            descriptors.append(os.pidfd_open(pid))
    return descriptors


@contextlib.contextmanager
def _temporary_directory(keep: bool) -> Iterator[Path]:
    # A short name, because it holds Unix sockets.
    directory = Path(output_of("mktemp", "-d", "/tmp/t-XXX").strip())
    directory.chmod(0o1777)
    try:
        yield directory
    finally:
        for point in reversed(_mounts_below(directory)):
            # It may have gone with another one. What stays is reported below.
            subprocess.run(["umount", "--lazy", "--no-canonicalize", point], stderr=subprocess.DEVNULL)
        if _mounts_below(directory):
            print(f"tests: cannot unmount everything below {directory}, which is kept", file=sys.stderr)
        elif not keep:
            subprocess.run(["rm", "-rf", directory])


def _mounts_below(directory: Path) -> list[bytes]:
    points = (line.split(b" ")[4] for line in Path("/proc/self/mountinfo").read_bytes().splitlines())
    below = (point for point in points if point.startswith(bytes(directory) + b"/"))
    return [re.sub(rb"\\(\d{3})", lambda escape: bytes([int(escape[1], 8)]), point) for point in below]
