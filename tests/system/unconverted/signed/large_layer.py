"""large_layer.py MEBIBYTES PATH. The file does not compress, so that each seek point costs its whole window."""

import hashlib
import random
import sys
import tarfile
import zlib

MIB = 1 << 20


def main(mebibytes: int, path: str) -> None:
    layer, tar, end = hashlib.sha256(), hashlib.sha256(), hashlib.sha256()
    gzip = zlib.compressobj(0, wbits=31)
    entry = tarfile.TarInfo("data")
    entry.size = mebibytes * MIB
    numbers = random.Random(1)
    pool = numbers.randbytes(128 * MIB)
    with open(path, "wb") as out:

        def store(stored: bytes) -> None:
            layer.update(stored)
            out.write(stored)

        def add(plain: bytes) -> None:
            tar.update(plain)
            store(gzip.compress(plain))

        add(entry.tobuf())
        for left in range(mebibytes, 0, -1):
            start = numbers.randrange(len(pool) - MIB)
            add(pool[start : start + MIB])
            if left <= 64:
                end.update(pool[start : start + MIB])
        add(bytes(1024))
        store(gzip.flush())
    print(layer.hexdigest(), tar.hexdigest(), end.hexdigest())


main(int(sys.argv[1]), sys.argv[2])
