"""The stages together run every test. This needs the build of `make test`."""

import shlex
import unittest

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
