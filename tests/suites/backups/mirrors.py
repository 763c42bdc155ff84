"""The commands of a mirror, each with the check that it has done what it printed."""

import os
import random
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from signal import SIGKILL

from harness import require, until

from changes import Changes
from commands import Command, Result
from sites import Side
from trees import MIB, Tree, is_readable, require_equal

DISCARD = "--discard-changes"
WAYS = ("direct", "pull", "push")
LINK = Path(__file__).resolve().with_name("link.py")
# A link stalls within a file of this size, and after the first frame, which has at most 2 MiB.
BULK_BYTES = 3 * MIB
STALLS = range(2 * MIB, BULK_BYTES)


class Mirror:
    def __init__(self, source: Side, copy: Side, rng: random.Random, ways: Sequence[str] = WAYS) -> None:
        self.source, self.copy, self.rng, self._ways = source, copy, rng, ways
        self.record = source.site.record
        self.changes = Changes(rng, self.record)
        # The name and the state of the last complete copy.
        self.latest, self.copied = "", Tree()
        # The state of the source when the last round began.
        self._sent = Tree()
        self._kept: dict[tuple[Side, str], Tree] = {}
        self._mark = source.site.home / "stalled"

        source.top.mkdir()
        for _ in range(3):
            self.change()
        self.round()

    def change(self) -> None:
        self.changes.make(self.source.top)

    def diverge(self, side: Side) -> Tree:
        """Gives a side a state that exists nowhere else."""
        self.changes.make(side.top)
        self.changes.add(side.top, 100)
        return side.tree()

    def exchange(self) -> None:
        self.source, self.copy = self.copy, self.source

    def _start(self, *words: str, stall: int | None = None) -> Command:
        """Only a link can stall, so such a round is never direct."""
        ways = [way for way in self._ways if way != "direct" or stall is None] or ["pull"]
        way = self.rng.choice(ways)
        near, far = (self.source, self.copy) if way == "push" else (self.copy, self.source)
        place, options = f"{far.site.dir.name}:", []
        if way != "direct":
            link = [sys.executable, "-IS", str(LINK), way, str(stall or sys.maxsize), self._mark.name]
            remote = [str(far.program), "--cluster", far.site.dir.name]
            place, options = "ssh://far", ["--ssh", shlex.join(link), "--remote-cairn", shlex.join(remote)]
        sides = [place + side.path if side is far else side.path for side in (self.source, self.copy)]
        return near.start("--json", "mirror", *words, *sides, *options)

    def _judge(self, result: Result) -> Result:
        if result.is_ok:
            self.latest, self.copied = result.snapshot(), self._sent
            require(is_readable(self._sent), "a round succeeds with unreadable files")
            require_equal(self.copy.tree(), self._sent, "after a round, the copy differs")
            require_equal(self.copy.tree(self.latest), self._sent, "the snapshot of a round differs")
        self.record.outcomes["transfers compared" if result.is_ok else "transfers failed"] += 1
        return result

    def try_round(self, *options: str) -> Result:
        self._sent = self.source.tree()
        result = self._judge(self._start(*options).finish())
        require_equal(self.source.tree(), self._sent, "a round changes its source")
        require(not result.is_ok or self.latest in self.source.snapshots(), "the source lacks the snapshot")
        return result

    def round(self, *options: str) -> None:
        self.try_round(*options).require_ok(" ".join(["a round", *options]))

    def refused_round(self, why: str, *options: str) -> None:
        before = self.copy.tree()
        require(not self.try_round(*options).is_ok, f"a round succeeds {why}")
        require_equal(self.copy.tree(), before, f"a round changes the copy {why}")

    def stall(self, *options: str, is_early: bool = False) -> Command:
        """Starts a round whose link stalls. Unless that is early, the copy has an unfinished transfer."""
        self.changes.add(self.source.top, BULK_BYTES)
        self._sent = self.source.tree()
        self._mark.unlink(missing_ok=True)
        count = int(STALLS.start ** self.rng.random()) if is_early else self.rng.choice(STALLS)
        command = self._start(*options, stall=count)

        def has_stalled() -> bool:
            if command.process.poll() is not None:
                require(False, "a round ends before its data is sent", command.finish().messages)
            return self._mark.is_symlink() and (is_early or self.copy.status().get("unfinished", False))

        until("a stalled transfer", has_stalled)
        return command

    def release(self, stalled: Command) -> Result:
        self._mark.unlink()
        return self._judge(stalled.finish())

    def cut(self, stalled: Command) -> None:
        os.kill(int(os.readlink(self._mark)), SIGKILL)
        require(not stalled.finish().is_ok, "a round succeeds without its link")
        self.record.outcomes["links cut"] += 1

    def verify(self) -> None:
        found = self._start("verify").finish().require_ok("`mirror verify`").objects()[-1]
        wanted = {"snapshot": self.latest, "names": len(self.copied), "different": 0}
        require(
            wanted.items() <= found.items(), "`mirror verify` has compared something else", (found, wanted)
        )

    def try_promote(self) -> Result:
        result = self.copy.attempt("mirror", "promote", self.copy.path)
        if result.is_ok:
            require(result.snapshot() == self.latest, "`promote` names another snapshot", result.output)
            require_equal(self.copy.tree(), self.copied, "a promoted copy differs from its snapshot")
            require_equal(self.copy.tree(self.latest), self.copied, "`promote` changes its snapshot")
            self.record.outcomes["promotions"] += 1
        return result

    def promote(self) -> None:
        self.try_promote().require_ok("`promote`")

    def reverse(self, *, is_cut: bool = False) -> None:
        """Makes the former source a copy of the promoted side, whatever it has of its own."""
        self.exchange()
        own = self.copy.tree()
        is_unsent = own != self.copied
        if is_cut:
            self.cut(self.stall(DISCARD))
        self.round(DISCARD)
        if is_unsent:
            self.require_kept(self.copy, own)

    def require_kept(self, side: Side, tree: Tree) -> str:
        name = side.find_kept(tree)
        self._kept[side, name] = tree
        self.record.outcomes["states found in `diverged`"] += 1
        return name

    def audit(self, kept_max: int) -> None:
        """Checks the status after a complete round. Then it deletes `diverged` snapshots, as a user would."""
        for side, name in list(self._kept)[: -kept_max or None]:
            require_equal(side.tree(name), self._kept.pop((side, name)), "a `diverged` snapshot has changed")
        for side, role in [(self.source, "source"), (self.copy, "copy")]:
            status, wanted = side.status(), {"role": role, "snapshot": self.latest, "unfinished": False}
            require(wanted.items() <= status.items(), "`mirror status` is wrong", (status, wanted))
            names, listed = side.snapshots("diverged-"), sorted(status.get("diverged", []))
            self.record.expect(
                listed == names, "`mirror status` does not list the `diverged`", (status, names)
            )
            self.record.expect(self.record.named >= set(names), "no command has named a `diverged`", names)
            side.delete_snapshots(*(name for name in names if (side, name) not in self._kept))
