"""Runs the runner in small checkouts, whose checks are one line each."""

import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from cache import WORKSPACES
from changes import HEADER

LONG = 'pods = { group = "long", slots = 1, run = "test ! -e broken" }\n'


class Runner(unittest.TestCase):
    def setUp(self):
        self.top = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.write(".ci/checks.sh", "")
        self.write("CONTRIBUTING.md", f"{HEADER}\n|---|---|---|\n| `long` | Pods | `csi` |\n")
        self.write("csi/main.rs", "first")
        for workspace in WORKSPACES:
            self.write(workspace / "Cargo.lock", '[[package]]\nname = "own"')
        self.commit(hour=1)
        self.commit(hour=6)

    def write(self, name, text):
        (self.top / name).parent.mkdir(parents=True, exist_ok=True)
        (self.top / name).write_text(text)

    def commit(self, hour):
        script = "git init -q && git add csi && git -c user.name=test -c user.email=test commit -q --allow-empty -m test"
        env = {**os.environ, "GIT_COMMITTER_DATE": f"2026-01-01T{hour:02}:00:00"}
        subprocess.run(script, shell=True, check=True, cwd=self.top, env=env)

    def ci(self, *names, table="", status=0):
        self.write(".ci/checks.toml", table + "\n" + LONG)
        command = [sys.executable, "-B", Path(__file__).resolve().with_name("main.py"), *names]
        env = {**os.environ, "CI_CACHE": "cache", "SINCE": ""}
        done = subprocess.run(command, check=False, cwd=self.top, env=env, capture_output=True, text=True)
        self.assertEqual(done.returncode, status, done)
        return done.stdout + done.stderr

    def test_all_failures_are_reported_and_the_other_checks_run(self):
        table = """
            first = { group = "g", slots = 6, run = "echo failed: the reason; false | true; true" }
            dependent = { group = "g", slots = 1, needs = ["first"], run = "true" }
            second = { group = "g", slots = 0, run = "exit 77" }
            last = { group = "g", slots = 1, run = "true" }
        """
        said = self.ci("g", table=table, status=1)
        for text in ["the reason", "FAILED dependent: it has not run", "FAILED second", "1 passed, 3 failed"]:
            self.assertIn(text, said)
        self.assertIn("the reason", said.partition("== the run took")[2])
        self.assertIn("the reason", (self.top / "cache/last-failure/first.log").read_text())

    def test_checks_run_side_by_side_unless_one_takes_all_slots(self):
        os.mkfifo(self.top / "pipe")
        table = """
            writer = { group = "g", slots = 2, minutes = 1, run = "echo > pipe" }
            reader = { group = "g", slots = 2, minutes = 1, run = "cat pipe; touch read" }
            alone = { group = "g", slots = 6, run = "test -e read; test ! -e target/ci/later.log" }
            later = { group = "g", slots = 1, run = "true" }
        """
        self.assertIn("4 passed", self.ci("g", table=table))

    def test_the_limit_of_a_background_check_begins_when_the_others_have_ended(self):
        os.mkfifo(self.top / "pipe")
        table = """
            hung = { group = "g", slots = 0, minutes = 0.001, run = "cat pipe; sleep 60" }
            slow = { group = "g", slots = 6, minutes = 5, run = "sleep 1; echo > pipe" }
        """
        said = self.ci("g", table=table, status=1)
        self.assertIn("passed slow", said)
        self.assertIn("FAILED hung: it took too long", said)

    def test_a_long_check_is_due_after_a_change_until_it_has_passed(self):
        self.assertIn("left out: long (pods): no file", self.ci())

        self.write("csi/main.rs", "second")
        self.commit(hour=7)
        self.commit(hour=8)
        self.write("broken", "")
        self.assertIn("csi/main.rs has changed", self.ci(status=1))

        self.commit(hour=20)
        self.assertIn("FAILED pods", self.ci(status=1))

        (self.top / "broken").unlink()
        self.assertIn("passed pods", self.ci())
        self.assertIn("has passed on this machine", self.ci())
        self.assertIn("passed pods", self.ci("all"))

        self.write("csi/main.rs", "third")
        self.assertIn("passed pods", self.ci())

    def test_a_new_root_of_a_module_is_a_change(self):
        self.write("csi.rs", "")
        self.assertIn("csi.rs has changed", self.ci())

    def test_a_late_long_check_stays_due_and_no_other_is_left_out(self):
        table = '"usual-{}" = { group = "g", slots = 6, each = ["a", "b"], run = "true" }'
        self.write("csi/main.rs", "second")
        said = self.ci("--minutes=0", table=table)
        self.assertIn("(pods): STILL DUE", said)
        self.assertIn("2 passed, 0 failed, 1 skipped", said)

        self.commit(hour=7)
        self.commit(hour=20)
        self.assertIn("due: long", self.ci("--list"))
        self.assertIn("3 passed", self.ci("--minutes=0", "all", table=table))

    def test_a_long_check_that_has_failed_runs_however_late_it_is(self):
        table = 'usual = { group = "g", slots = 6, run = "true" }'
        self.write("broken", "")
        self.ci("pods", status=1)
        self.assertIn("FAILED pods", self.ci("--minutes=0", table=table, status=1))

    def test_unknown_names_and_paths_are_refused(self):
        self.assertIn("lone would never run", self.ci(table='lone = { slots = 1, run = "true" }', status=1))
        self.assertIn('no check or group "pod"', self.ci("pod", status=2))
        (self.top / "csi").rename(self.top / "driver")
        self.assertIn("covers csi, which does not exist", self.ci(status=1))

    def test_only_dependencies_are_kept(self):
        for name in ["own/1a/fingerprint/lib", "own/1a/out/lib.rlib", "rand/2b/fingerprint/lib", "rand/2b/out/lib.rlib"]:
            self.write(f"target/debug/build/{name}", "")
        self.ci()
        (self.top / "target").rename(self.top / "former")
        self.ci()
        build = self.top / "target/debug/build"
        kept = sorted(str(path.relative_to(build)) for path in build.glob("*/*/*/*"))
        self.assertEqual(kept, ["rand/2b/fingerprint/lib", "rand/2b/out/lib.rlib"])


if __name__ == "__main__":
    unittest.main()
