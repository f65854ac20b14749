"""The stages together run every test. This needs the build of `make test`."""

import subprocess
import tempfile
import unittest
from pathlib import Path

from .catalog import build_tests
from .coverage import coverage_table, unstaged
from .stages import all_stages


class StagesTest(unittest.TestCase):
    def test_each_test_has_a_stage(self):
        tests = build_tests()
        self.assertEqual(unstaged(all_stages(), tests), [])
        fewer = [stage for stage in all_stages() if stage.name != "system"]
        self.assertIn("in NO stage: system ", coverage_table(fewer, tests))

    def test_stage_fails_without_the_programs_that_it_asks_for(self):
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name, program in [
            ("tests/setup.sh", "false"),
            ("tests/release.sh", "false"),
            ("tests/run.py", "true"),
            ("target/debug/shoal-campaign", "true"),
        ]:
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).symlink_to(f"/bin/{program}")
        environment = {"PATH": "/usr/bin:/bin", "K8S_TOOLS": "tools"}
        statuses = {
            stage.name: subprocess.run(["bash", "-euc", command], cwd=root, env=environment).returncode
            for stage in all_stages()
            for command in stage.commands
            if "$(tests/" in command
        }
        self.assertEqual(statuses, dict.fromkeys(["life", "containerds", "engines", "tools", "releases"], 1))
