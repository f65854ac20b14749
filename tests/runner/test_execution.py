"""Verdicts, times, the contents of `make test` and the hunt, with a script for a test program."""

import contextlib
import io
import os
import tempfile
import unittest
from pathlib import Path

from .catalog import Program, Test
from .core import core_tests
from .execution import Executor, Outcome
from .hunting import Hunt, busy_threads
from .marks import Mark
from .process import Exit
from .selection import selection_parser, unused_filters
from .times import Times

# The name of each test is its code.
SCRIPT = '#!/bin/sh -e\neval "$4"\necho "test result: ok. 1 passed"\n'


class ExecutionTest(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.printed = self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.program = Program("script", self.directory / "script", self.directory)
        self.program.path.write_text(SCRIPT)
        self.program.path.chmod(0o755)

    def named(self, *names, mark=Mark.NONE):
        return [Test(self.program, name, mark) for name in names]

    def test_each_test_has_its_own_verdict(self):
        tests = self.named("true", "echo 'skipped: it needs root'", "echo cause; false", "exit 0", "kill -9 $$")
        verdicts = [outcome.verdict().split()[0].rstrip(":") for outcome in Executor(2, 600).run(tests)]
        self.assertEqual(verdicts, ["ok", "skipped", "FAILED", "FAILED", "FAILED"])
        self.assertIn("\n    cause\n", self.printed.getvalue())

    def test_hang_is_a_failure(self):
        [outcome] = Executor(1, 0.1).run(self.named("sleep 600"))
        self.assertEqual((outcome.is_failure(), outcome.verdict()), (True, "FAILED: its time was up"))

    def test_others_run_together_and_quiet_ones_after_them(self):
        os.mkfifo(self.directory / "pipe")
        tests = self.named("grep -q word copy", mark=Mark.QUIET) + self.named("cat pipe >copy", "echo word >pipe")
        self.assertEqual([outcome.verdict() for outcome in Executor(3, 120).run(tests)], ["ok"] * 3)

    def test_unknown_and_long_tests_start_first(self):
        short, long, failed = self.named("short", "long", "failed")
        times = Times(self.directory / "times")
        for test, status, seconds in [(long, 0, 10), (short, 0, 9), (failed, 1, 1)]:
            times.record([Outcome(test, Exit(status, seconds, 0), "test result: ok. 1 passed")])
        [slow] = self.named("slow", mark=Mark.SLOW)
        self.assertEqual(times.longest_first([short, long, failed, slow]), [slow, failed, long, short])

    def test_core_refuses_a_journey_that_is_gone_or_marked(self):
        path = self.directory / "core.toml"
        path.write_text('[exclude]\n"script a::*" = ""\n[include]\n"script a::journey" = ""\n')
        others = self.named("a::other", "b::unit") + self.named("b::slow", mark=Mark.SLOW)
        self.assertEqual(core_tests(others + self.named("a::journey"), path), self.named("b::unit", "a::journey"))
        for tests in (others, others + self.named("a::journey", mark=Mark.QUIET)):
            with self.assertRaisesRegex(SystemExit, "a::journey"):
                core_tests(tests, path)

    def test_hunt_counts_each_failure(self):
        script = """cd "$HERE"; echo >>rounds
            case $(wc -l <rounds) in
              1) echo 'test p rare ... FAILED with status 101'; echo 'test p often ... FAILED'; false;;
              2) echo 'test p often ... FAILED'; false;;
              3) exit 7;;
            esac"""
        hunt = Hunt([script], {**os.environ, "HERE": str(self.directory)}, self.directory)
        hunt.run(rounds=4, busy=0)
        self.assertRegex(hunt.report(), r"(?s)^2 of 4: p often.*1 of 4: p rare.*1 of 4: status 7.*3 of 4 rounds have failed$")

    def test_hunt_of_skipped_tests_fails(self):
        hunt = Hunt(["echo 'tests: 0 passed, 0 failed, 1 skipped'"], os.environ, self.directory)
        hunt.run(rounds=1, busy=0)
        self.assertIn("1 of 1: every selected test was skipped", hunt.report())

    def test_filters_without_effect_are_explained(self):
        tests = self.named("plain") + self.named("timed", mark=Mark.QUIET)
        typo, marked = unused_filters(tests, selection_parser().parse_args(["plain", "plane", "timed"]))
        self.assertIn("'plane'", typo)
        self.assertIn("--marks quiet", marked)

    def test_busy_threads_end_with_the_hunt(self):
        with self.assertRaises(KeyboardInterrupt), busy_threads(2) as pids:
            processes = [Path(f"/proc/{pid}") for pid in pids]
            self.assertEqual([process.exists() for process in processes], [True, True])
            raise KeyboardInterrupt
        self.assertEqual([process.exists() for process in processes], [False, False])
