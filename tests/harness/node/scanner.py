"""An on-access scanner with one worker: it reads each file of the given file systems before it allows the open."""

import ctypes
import os
import signal
import struct
import sys

# From linux/fanotify.h.
CLASS_CONTENT = 0x4
MARK_ADD = 0x1
MARK_FILESYSTEM = 0x100
OPEN_PERM = 0x10000
ALLOW = 0x1
EVENT = struct.Struct("IBBHQii")
AT_FDCWD = -100

# It must not outlive a test that was killed.
signal.alarm(600)

libc = ctypes.CDLL(None, use_errno=True)
group = libc.fanotify_init(CLASS_CONTENT, os.O_RDONLY)
if group < 0:
    sys.exit(f"fanotify_init: {os.strerror(ctypes.get_errno())}")
for path in sys.argv[1:]:
    if libc.fanotify_mark(group, MARK_ADD | MARK_FILESYSTEM, ctypes.c_uint64(OPEN_PERM), AT_FDCWD, path.encode()) < 0:
        sys.exit(f"fanotify_mark of {path}: {os.strerror(ctypes.get_errno())}")
print("watching", flush=True)

while True:
    *_, file, _pid = EVENT.unpack(os.read(group, EVENT.size))
    print("reading", os.readlink(f"/proc/self/fd/{file}"), flush=True)
    try:
        while os.read(file, 1 << 20):
            pass
    except OSError as error:
        print("cannot read it:", error, flush=True)
    os.write(group, struct.pack("iI", file, ALLOW))
    os.close(file)
