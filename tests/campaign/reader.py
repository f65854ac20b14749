"""Reads files for the campaign: a line `WAY PATH` on stdin is answered by `= SUM` or `! ERROR` on stdout.

Each reader is a separate process, so that a hang is observable and a SIGBUS from a mapped page kills only that reader.
It drops the file from the page cache before each read, so that reads reach the filesystem.
"""

import ctypes
import errno
import hashlib
import mmap
import os
import signal
import subprocess
import sys

LIBC = ctypes.CDLL(None, use_errno=True)


def opened(path, flags=0):
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | flags)
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    return fd


def read(path):
    fd = opened(path)
    try:
        found = hashlib.sha256()
        while piece := os.read(fd, 128 << 10):
            found.update(piece)
        return found.hexdigest()
    finally:
        os.close(fd)


def map_(path):
    fd = opened(path)
    try:
        with mmap.mmap(fd, 0, prot=mmap.PROT_READ) as pages:
            return hashlib.sha256(pages).hexdigest()
    finally:
        os.close(fd)


def direct(path):
    fd = opened(path, os.O_DIRECT)
    try:
        found = hashlib.sha256()
        # Direct reads need page-aligned memory.
        with mmap.mmap(-1, 1 << 20) as buffer:
            # Not `os.preadv`, which hides EINTR.
            while count := LIBC.read(fd, ctypes.byref(ctypes.c_char.from_buffer(buffer)), len(buffer)):
                if count < 0:
                    raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
                found.update(buffer[:count])
        return found.hexdigest()
    finally:
        os.close(fd)


def exec_(path):
    os.close(opened(path))
    ended = subprocess.run([path], stdin=subprocess.DEVNULL, capture_output=True, check=False)
    if ended.returncode:
        raise OSError(errno.EIO, f"it ended with {ended.returncode}")
    return ended.stdout.decode(errors="replace").strip()


WAYS = {"read": read, "mmap": map_, "direct": direct, "exec": exec_}

signal.signal(signal.SIGURG, lambda *_: None)

for line in sys.stdin:
    way, path = line.rstrip("\n").split(" ", 1)
    try:
        answer = "= " + WAYS[way](path)
    except OSError as error:
        answer = f"! {error}"
    print(answer, flush=True)
