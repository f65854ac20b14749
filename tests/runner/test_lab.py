"""The assertions of the Kubernetes scenes can fail, and every scene is in a stage."""

import subprocess
import unittest

from .process import ROOT

PRELUDE = """
source tests/k8s/checks.sh
broken() { echo word; return 1; }
broken_early() { false; echo word; }
PATIENCE=0
"""
TRUE = ["says word echo word", "lacks other echo word", "fails word broken", "same a a", "await says word echo word"]
FALSE = [
    "says other echo word",
    "says word broken",
    "says word broken_early",
    "says '' echo word",
    "lacks word echo word",
    "lacks other broken",
    "lacks other broken_early",
    "lacks '(' echo word",
    "fails word echo word",
    "fails word no_such_command",
    "same a b",
    'same "$(false)" "$(false)"',
    "state=$(broken_early)",
    "await broken_early",
    "await lacks other broken_early",
]


class LabTest(unittest.TestCase):
    def test_assertions(self):
        for line in TRUE + FALSE:
            done = subprocess.run(["bash", "-euo", "pipefail", "-c", f"{PRELUDE}{line}; true"], cwd=ROOT, capture_output=True)
            self.assertEqual(done.returncode == 0, line in TRUE, (line, done.stderr))

    def test_scenes_and_blocks_are_covered(self):
        subprocess.run([ROOT / "tests/k8s/run.sh", "--check"], check=True)
