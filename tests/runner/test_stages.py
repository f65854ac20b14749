"""The stages together run every test. This needs the build of `make test`."""

import shlex
import subprocess
import tempfile
import unittest
from pathlib import Path

from .process import output_of
from .stages import RUN, SIMULATIONS, SOAK, all_stages, without


def listed(arguments):
    return set(output_of("tests/run.py", "--list", *shlex.split(arguments)).splitlines())


class StagesTest(unittest.TestCase):
    def test_each_test_has_a_stage(self):
        commands = [command for stage in all_stages() for command in stage.commands]
        staged = set().union(*(listed(command.partition(RUN)[2]) for command in commands if RUN in command))
        self.assertIn(f"{SIMULATIONS} -- --include-ignored", commands)
        staged |= listed("--programs crowds --marks all")
        self.assertEqual(listed(f"--marks all {without(SOAK)}") - staged, set())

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
        self.assertEqual(statuses, dict.fromkeys(["life", "containerds", "tools", "releases"], 1))
