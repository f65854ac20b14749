"""delay.py TAP TAP SECONDS: a link with latency between two new interfaces. Not every kernel has netem."""
import collections
import fcntl
import os
import select
import struct
import sys
import time

# From linux/if_tun.h. With the offloads a frame has up to 64 KiB, so that the link costs little CPU.
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TAP, IFF_NO_PI, IFF_VNET_HDR = 0x2, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4 = 0x1, 0x2
MAX_FRAME = 66 << 10


def tap(name):
    end = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI | IFF_VNET_HDR))
    fcntl.ioctl(end, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
    return end


near, far = map(tap, sys.argv[1:3])
delay = float(sys.argv[3])
frames = collections.deque()
while True:
    timeout = max(0, frames[0][0] - time.monotonic()) if frames else None
    for end in select.select([near, far], [], [], timeout)[0]:
        frames.append((time.monotonic() + delay, far if end == near else near, os.read(end, MAX_FRAME)))
    while frames and frames[0][0] <= time.monotonic():
        _, end, frame = frames.popleft()
        try:
            os.write(end, frame)
        except OSError as error:
            # That end is not up yet.
            print("frame lost:", error, flush=True)
