"""Notices if tests change the settings of the machine on which they run."""

import hashlib
import os
import stat
from pathlib import Path

ETC = Path("/etc")


class Etc:
    """The files of /etc at one moment. Their times do not count, because services write some of them again and again."""

    def __init__(self) -> None:
        self._entries = _entries()

    def failures(self) -> list[str]:
        """Names each path that has been created, changed or removed since then."""
        before = self._entries
        after = _entries()
        lines = []
        for path in sorted(before.keys() | after.keys()):
            if before.get(path) != after.get(path):
                verb = "created" if path not in before else "removed" if path not in after else "changed"
                lines.append(f"{path} was {verb} during the run; a test must write there only in a mount namespace")
        return lines


def _entries() -> dict[Path, tuple[object, ...]]:
    entries = {}
    for directory, folders, files in os.walk(ETC):
        for name in folders + files:
            path = Path(directory, name)
            try:
                status = path.lstat()
                entries[path] = (status.st_mode, status.st_uid, status.st_gid, _content(path, status))
            except (FileNotFoundError, PermissionError):
                # It has gone since it was listed, or this user's tests cannot reach it either.
                continue
    return entries


def _content(path: Path, status: os.stat_result) -> object:
    if stat.S_ISLNK(status.st_mode):
        return os.readlink(path)
    if stat.S_ISREG(status.st_mode) and os.access(path, os.R_OK):
        return hashlib.sha256(path.read_bytes()).digest()
    return None
