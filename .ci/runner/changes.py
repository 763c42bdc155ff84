"""Decides which long checks are due, by the table in CONTRIBUTING.md and the files that have changed lately."""

import hashlib
import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

from table import Check

PAGE = Path("CONTRIBUTING.md")
HEADER = "| Group | Checks | Covers |"
# Commits that are at most this much older than the newest one count as one change.
LATELY_HOURS = 4
FAILED = "failed"


def git(*arguments: str) -> list[str]:
    """The lines that git prints. The checkout may belong to another user than root."""
    command = ["git", "-c", f"safe.directory={Path.cwd()}", "-c", "core.quotePath=false", *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines()


def read_covers(groups: set[str]) -> dict[str, list[str]]:
    """The paths that each group of long checks covers."""
    table = PAGE.read_text().partition(HEADER)[2].partition("\n\n")[0]
    covers = {}
    for group, cell in re.findall(r"^\| `(.+?)` \|.*\|(.*)\|$", table, re.MULTILINE):
        covers[group] = re.findall("`(.+?)`", cell)
        if group not in groups:
            raise SystemExit(f"{PAGE} names the group {group}, which has no checks: correct its table")
        for path in covers[group]:
            if not Path(path).exists():
                raise SystemExit(f"{PAGE} says that {group} covers {path}, which does not exist: correct its table")
        # The root of a module belongs to its folder.
        covers[group] += [f"{path}.rs" for path in covers[group]]
    if not covers:
        raise SystemExit(f"{PAGE} lacks the table that begins with {HEADER}")
    return covers


def find_base() -> str | None:
    """The last commit before the change, unless the history is too short."""
    if since := os.environ.get("SINCE"):
        try:
            return git("rev-parse", "--quiet", "--verify", "--short", f"{since}^{{commit}}")[0]
        except subprocess.CalledProcessError:
            raise SystemExit(f"SINCE={since} is no commit of this checkout: fetch it, or name another") from None

    newest = int(git("log", "-1", "--format=%ct")[0])
    before = f"--min-age={newest - LATELY_HOURS * 3600}"
    return next(iter(git("rev-list", "-1", "--first-parent", "--abbrev-commit", before, "HEAD")), None)


def digest_of(paths: list[str]) -> str:
    digest = hashlib.sha256()
    for name in sorted(git("ls-files", "--cached", "--others", "--exclude-standard", "--", *paths)):
        if Path(name).is_file():
            digest.update(name.encode() + hashlib.sha256(Path(name).read_bytes()).digest())
    return digest.hexdigest()


@dataclass(frozen=True)
class Decision:
    is_due: bool
    reason: str


class Changes:
    def __init__(self, checks: list[Check], passes: Path) -> None:
        """`passes` is a directory, which tells with which files each long check has last passed."""
        if not Path(".git").exists():
            raise SystemExit(f"{Path.cwd()} is no clone: .ci/run needs git's history")
        self._covers = read_covers({check.group for check in checks})
        self._digests = {group: digest_of(paths) for group, paths in self._covers.items()}
        self._base = find_base()
        self._passes = passes

    def is_long(self, check: Check) -> bool:
        return check.group in self._covers

    def decide(self, check: Check) -> Decision:
        record = self._passes / check.name
        if record.exists():
            if record.read_text() == self._inputs(check):
                return Decision(False, "the files that it covers are those with which it has passed on this machine")
            return Decision(True, "it has not passed on this machine with the present files")
        if self._base is None:
            return Decision(True, "the history is too short to tell what has changed")

        paths = self._covers[check.group]
        changed = git("diff", "--name-only", self._base, "--", *paths)
        changed += git("ls-files", "--others", "--exclude-standard", "--", *paths)
        if changed:
            return Decision(True, f"{changed[0]} has changed since {self._base}")
        return Decision(False, f"no file that it covers has changed since {self._base}")

    def may_wait(self, check: Check) -> bool:
        """Whether a run that lacks the time can pass without this check."""
        record = self._passes / check.name
        return self.is_long(check) and not (record.exists() and record.read_text() == FAILED)

    def keep_due(self, check: Check) -> None:
        """The check stays due, whatever becomes of this run."""
        if self.is_long(check) and not (self._passes / check.name).exists():
            self._write(check, "")

    def record(self, check: Check, has_passed: bool) -> None:
        if self.is_long(check):
            self._write(check, self._inputs(check) if has_passed else FAILED)

    def _write(self, check: Check, text: str) -> None:
        self._passes.mkdir(parents=True, exist_ok=True)
        (self._passes / check.name).write_text(text)

    def _inputs(self, check: Check) -> str:
        return f"{self._digests[check.group]} {check.run}"
