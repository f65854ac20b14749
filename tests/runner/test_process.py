"""Time limits, and what is left after them."""

import fcntl
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from .process import ROOT, run_limited

# tests/run.py, with a script for its only program.
RUNNER = """
import pathlib, sys
from runner import catalog, execution, marks, process
script = pathlib.Path(sys.argv.pop())
test = catalog.Test(catalog.Program("script", script, script.parent), "test", marks.Mark.NONE)
process.run_main(lambda: execution.Executor(1, 600).run([test]))
"""


class ProcessTest(unittest.TestCase):
    def test_hang_is_ended(self):
        with tempfile.TemporaryFile("w") as log:
            self.assertIsNone(run_limited(["sleep", "600"], 0.1, log, os.environ))

    def test_interrupted_runner_cleans_up(self):
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        os.mkfifo(directory / "started")
        script = directory / "script"
        script.write_text('#!/bin/sh\nexec >started; echo "$TMPDIR"; setsid sh -c "sleep 100; echo survived"')
        script.chmod(0o755)
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, "env": {"PATH": os.environ["PATH"]}}
        with subprocess.Popen([sys.executable, "-c", RUNNER, script], cwd=ROOT / "tests", **quiet) as runner:
            with (directory / "started").open() as output:
                temporary = Path(output.readline().strip())
                runner.terminate()
                self.assertEqual(output.read(), "")
        self.assertEqual((runner.returncode, temporary.exists()), (1, False))

    def test_daemons_mounts_and_files_are_removed(self):
        # A daemon with a child that has no environment. An orphan has none either. All hold the lock.
        script = """
            exec 9<"$0"; flock 9; cd "$TMPDIR"; echo -n "$TMPDIR"; mkdir 'a mount'; mkfifo started
            [ $UID != 0 ] || mount -t tmpfs test 'a mount'
            setsid -f sh -c 'env -i sh -c "echo >started; sleep 100; echo survived"; :' 2>/dev/null
            env -i sh -c "sleep 100; echo survived" 2>/dev/null &
            read <started; exit 3"""
        with tempfile.NamedTemporaryFile("a+") as log:
            self.assertEqual(run_limited(["bash", "-ec", script, log.name], 600, log, {"PATH": os.environ["PATH"]}), 3)
            fcntl.flock(log, fcntl.LOCK_EX)
            directory = Path(log.name).read_text()
        self.assertRegex(directory, r"^/tmp/t-\w{3}$")
        self.assertFalse(Path(directory).exists())
