"""Time limits, and what is left after them."""

import fcntl
import os
import tempfile
import unittest
from pathlib import Path

from .process import run_limited


class ProcessTest(unittest.TestCase):
    def test_hang_is_ended(self):
        with tempfile.TemporaryFile("w") as log:
            self.assertIsNone(run_limited(["sleep", "600"], 0.1, log, os.environ))

    def test_daemons_mounts_and_files_are_removed(self):
        # A daemon with a child that has no environment. Both hold the lock.
        script = """
            exec 9<"$0"; flock 9; cd "$TMPDIR"; echo -n "$TMPDIR"; mkdir 'a mount'; mkfifo started
            [ $UID != 0 ] || mount -t tmpfs test 'a mount'
            setsid -f sh -c 'env -i sh -c "echo >started; sleep 100; echo survived"; :' 2>/dev/null
            read <started; exit 3"""
        with tempfile.NamedTemporaryFile("a+") as log:
            self.assertEqual(run_limited(["bash", "-ec", script, log.name], 600, log, {"PATH": os.environ["PATH"]}), 3)
            fcntl.flock(log, fcntl.LOCK_EX)
            directory = Path(log.name).read_text()
        self.assertRegex(directory, r"^/tmp/t-\w{3}$")
        self.assertFalse(Path(directory).exists())
