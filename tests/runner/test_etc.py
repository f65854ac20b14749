"""A run that changes /etc fails, with a folder in its place."""

import contextlib
import io
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import run

from .catalog import Program, Test
from .marks import Mark
from .process import ROOT
from .results import Results, Stage
from .test_execution import SCRIPT
from .tree import Part


class EtcTest(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.etc = self.directory / "etc"
        (self.etc / "docker").mkdir(parents=True)
        (self.etc / "docker/daemon.json").write_text("{}")
        (self.etc / "link").symlink_to("nowhere")
        self.enterContext(mock.patch("runner.etc.ETC", self.etc))

    def run_test(self, code):
        """Returns the status of tests/run.py for one passing test, and its lines about failures."""
        program = Program("script", self.directory / "script", self.etc)
        program.path.write_text(SCRIPT)
        program.path.chmod(0o755)
        with (
            mock.patch.multiple(run, TARGET=self.directory, build_tests=lambda: [Test(program, code, Mark.NONE)]),
            mock.patch("sys.argv", ["run.py"]),
            contextlib.redirect_stdout(io.StringIO()) as printed,
        ):
            status = run.main()
        failures = [line for line in printed.getvalue().splitlines() if line.startswith("failed: ")]
        return status, [line.removeprefix(f"failed: {self.etc}/").split(" during")[0] for line in failures]

    def test_each_changed_path_fails_the_run(self):
        for code, named in [
            ("mkdir containers; : >containers/a.conf", ["containers was created", "containers/a.conf was created"]),
            ("printf [] >docker/daemon.json", ["docker/daemon.json was changed"]),
            ("chmod 700 docker/daemon.json", ["docker/daemon.json was changed"]),
            ("ln -sf elsewhere link", ["link was changed"]),
            ("rm link", ["link was removed"]),
        ]:
            self.assertEqual(self.run_test(code), (1, named), code)

    def test_same_content_is_no_change(self):
        self.assertEqual(self.run_test("printf {} >docker/daemon.json"), (0, []))

    def test_only_the_preparation_of_a_stage_may_install(self):
        results = Results(ROOT, self.directory / "results")
        installing = Stage("installing", Part(0), ["true"], [f"touch {self.etc}/package"])
        changing = Stage("changing", Part(0), [f"touch {self.etc}/left"], [])
        with contextlib.redirect_stdout(io.StringIO()), mock.patch("runner.tree.Tree.touch_backdated"):
            results.run(installing)
            results.run(changing)
        self.assertEqual(results.pending([installing, changing]), [changing])
        self.assertIn(f"{self.etc}/left was created", results.table([changing]))
