"""Stages of a small repository: what is repeated, and what counts as green."""

import contextlib
import io
import os
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from .results import Result, Results, Stage, elapsed
from .tree import Part

PAGE = "# Install\n\nWords.\n\n```sh\n# A comment\ntrue\n```\n"


def stage(name, *commands, reads=Part.CODE):
    return Stage(name, reads, list(commands), [])


class ResultsTest(unittest.TestCase):
    def setUp(self):
        self.outside = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.enterContext(contextlib.redirect_stderr(io.StringIO()))
        self.root = self.outside / "tree"
        self.write("docs/page.md", PAGE)
        self.write("main.rs", "one")
        subprocess.run(["git", "init", "-q", self.root], check=True)
        self.results = Results(self.root, self.outside / "results")

    def write(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def pending(self, stages):
        return [it.name for it in self.results.pending(stages)]

    def table_after(self, one):
        self.results.run(one)
        return self.results.table([one])

    def test_change_repeats_only_its_readers(self):
        stages = [stage(part.name, "true", reads=part) for part in Part]
        for it in stages:
            self.results.run(it)
        for name, text, repeated in [
            ("docs/page.md", PAGE.replace("Words", "Others"), ["PROSE"]),
            ("docs/page.md", PAGE.replace("true", "false"), ["COMMANDS", "PROSE"]),
            ("docs/page.md", PAGE.replace("Install", "Set up"), ["COMMANDS", "PROSE"]),
            ("docs/page.md", PAGE, []),
            ("main.rs", "two", ["CODE"]),
            ("main.rs", "one", []),
            ("tests/k8s/new.sh", "", ["LAB"]),
            ("tests/system/new.rs", "", ["LAB", "SYSTEM_TESTS"]),
            ("rafs/tests/new.rs", "", ["LAB", "SYSTEM_TESTS", "CRATE_TESTS"]),
            ("tests/swarm/new.rs", "", ["LAB", "SYSTEM_TESTS", "CRATE_TESTS", "SIMULATOR"]),
        ]:
            self.write(name, text)
            self.assertEqual(self.pending(stages), repeated, text)

    def test_run_continues_with_the_unfinished_and_then_the_red(self):
        stages = [stage("red", "false | true", "true"), stage("passed", "true"), stage("later", "true")]
        for it in stages[:2]:
            self.results.run(it)
        self.assertEqual(self.pending(stages), ["later", "red"])
        self.assertRegex(self.results.table(stages), r"all .*RED$")
        self.assertRegex(self.results.table(stages[1:]), r"all .*unfinished")
        self.assertRegex(self.results.table(stages[1:2]), r"all .*green$")

    def test_stages_meet_unless_one_is_alone_and_all_are_prepared_first(self):
        os.mkfifo(self.outside / "meeting")
        alone = Stage("alone", Part.CODE, ["test -s ../heard"], ["touch ../prepared"], is_alone=True)
        speaking = stage("speaking", "test -e ../prepared", "timeout 60 tee ../meeting <<<hello")
        hearing = stage("hearing", "timeout 60 cat ../meeting >../heard")
        self.results.run(speaking, alone, hearing)
        self.assertEqual(self.pending([speaking, alone, hearing]), [])

    def test_time_of_stages_side_by_side_counts_once(self):
        spans = [(130, 5), (100, 10), (102, 3), (108, 4)]
        self.assertEqual(elapsed([Result([], [], start, seconds, "") for start, seconds in spans]), 17)

    def test_skipped_check_is_not_green(self):
        table = self.table_after(stage("one", "echo 'skipped: a test needs a tool'"))
        self.assertIn("a test needs a tool", table)
        self.assertNotIn("green", table)

    def test_second_try_shows_the_first(self):
        flaky = stage("flaky", "test -e ../tried", "touch ../tried")
        self.results.run(flaky)
        self.assertRegex(self.table_after(flaky), r"green\s+was red")

    def test_edit_during_a_stage_voids_it(self):
        editing = stage("editing", "echo two >main.rs")
        self.assertIn("not run", self.table_after(editing))
        self.write("main.rs", "one")
        self.assertEqual(self.pending([editing]), ["editing"])

    def test_undone_edit_voids_it_too(self):
        self.assertIn("not run", self.table_after(stage("editing", "echo two >main.rs", "printf one >main.rs")))

    def test_backdated_file_looks_new_to_the_build(self):
        os.utime(self.root / "main.rs", (1, 1))
        self.assertIn("green", self.table_after(stage("build", "test ! main.rs -ot docs/page.md")))

    def test_failed_preparation_and_damaged_record_are_red(self):
        self.assertIn("RED", self.table_after(Stage("unbuilt", Part.CODE, ["true"], ["false"])))
        one = stage("one", "true")
        self.results.run(one)
        next(self.outside.glob("results/one-*/*.json")).write_text("{")
        self.assertEqual(self.pending([one]), ["one"])

    def test_selecting_variable_is_withheld(self):
        for name in ("SHOAL_CASE", "GNUMAKEFLAGS", "MAKELEVEL"):
            with mock.patch.dict(os.environ, {name: "one"}):
                self.assertIn("green", self.table_after(stage(name, f"test ! -v {name}")))

    def test_result_holds_only_for_its_flags(self):
        one = stage("one", "true")
        self.results.run(one)
        for name, repeated in [
            ("CARGO_ENCODED_RUSTFLAGS", [one]),
            ("CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER", [one]),
            ("CARGO_TARGET_DIR", []),
        ]:
            with mock.patch.dict(os.environ, {name: "other"}):
                self.assertEqual(Results(self.root, self.outside / "results").pending([one]), repeated, name)
