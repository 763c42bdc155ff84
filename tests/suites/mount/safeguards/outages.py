"""Programs on two machines take turns with locked files, and the far machine is cut off in the middle of its turns.

An outage takes long, so many files share it. Each has its own programs, random generator and model.
"""

import errno
import itertools
import os
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from harness import PATIENCE, Mount, Violation

import outage_calls as calls
from outage_calls import PAGES_MAX, Handle
from outage_model import LockedFile, State, filled, state_of
from programs import Failed, store, sync
from rounds import Round

FILES = 16
MASTERS, STORES = ["m1"], ["cs1", "cs2", "cs3"]
LOCK_LEASE_SECONDS = 15
# When nobody has competed for a lock for so long, its next holder keeps the claim after unlocking.
CONTENTION_SECONDS = 10
CHANGES = {"write": 5, "truncate": 2, "punch": 2, "publish": 2, "unlink": 2, "rename": 1}

# The calls of a program. It yields the name of each before it makes it, so that an outage can begin there.
Turn = Iterator[str]


@dataclass
class Phases:
    cut: threading.Event = field(default_factory=threading.Event)
    healed: threading.Event = field(default_factory=threading.Event)
    # TCP has delivered what the outage had held back.
    drained: threading.Event = field(default_factory=threading.Event)


class Contender:
    """A program that locks one file, checks it and changes it."""

    def __init__(self, contest: "Contest", machine: str, mount: Mount, may_fail: Callable[[], bool]) -> None:
        self.rng = random.Random(contest.rng.random())
        self.has_failed = False
        self._contest, self._model, self._machine, self._may_fail = contest, contest.model, machine, may_fail
        self._call = contest.round.program(mount, contest.name).call
        self._journal = f"{contest.name}/journal"
        self._handle: Handle | None = None
        # What the file has if all calls of this turn succeed.
        self._state: State = {}

    def take_turn(self, changes_max: int = 3) -> None:
        for _ in self.turn(min(self.rng.randint(1, 3), changes_max)):
            pass

    def turn(self, changes: int) -> Turn:
        rng, kind = random.Random(self.rng.random()), self._contest.lock_kind
        closes, self.has_failed = rng.random() < 0.25, False
        try:
            flags, maps = rng.choice([0, 0, 0, os.O_SYNC]), rng.random() < 0.85
            self._handle = self._handle or self._call(calls.open_file, self._contest.path, flags, maps)
            yield "lock"
            self._call(calls.lock, self._handle, kind)

            try:
                yield from self._under_lock(rng, self._handle, changes)
            except Failed as failure:
                self._on_failure(failure)
                closes = True
                # A database cleans up in this way, without knowing whether it still has its lock.
                if self._state and rng.random() < 0.5:
                    yield from self._change(rng, self._handle, "unlink")

            if not closes or rng.random() < 0.5:
                yield "unlock"
                self._call(calls.unlock, self._handle, kind)
        except Failed as failure:
            self._on_failure(failure)
            closes |= bool(self._state)

        self._state = {}
        if closes:
            yield "close"
            self.close()

    def close(self) -> None:
        handle, self._handle = self._handle, None
        try:
            if handle:
                self._call(calls.close, handle)
        except Failed as failure:
            self._on_failure(failure)

    def _on_failure(self, failure: Failed) -> None:
        # The next holder of a lost lock may have removed the journal.
        if failure.errno not in (errno.EIO, errno.ENOENT) or not self._may_fail():
            raise failure
        self._contest.round.counts["failed calls"] += 1
        self.has_failed = True
        self._model.on_doubt(self._machine)

    def _look(self, handle: Handle) -> None:
        view = self._call(calls.look, handle, self._journal)
        self._model.on_look(self._machine, view, is_first=not self._state)
        self._state = state_of(view)
        self._contest.round.counts["checks"] += 1

    def _under_lock(self, rng: random.Random, handle: Handle, changes: int) -> Turn:
        self._look(handle)
        is_synced = True
        for name in rng.choices(list(CHANGES), list(CHANGES.values()), k=changes):
            yield from self._change(rng, handle, name)
            if is_synced := rng.random() < 0.6:
                yield "fsync"
                self._call(os.fsync, handle.descriptor)
                self._model.on_sync(self._machine, self._state)
            if is_synced and rng.random() < 0.2:
                yield "look"
                self._look(handle)

        # An unlock saves the changes, too, but need not tell if that fails.
        if self._machine == "near":
            self._model.on_sync(self._machine, self._state)
        elif not is_synced:
            self._model.on_doubt(self._machine)

    def _change(self, rng: random.Random, handle: Handle, name: str) -> Turn:
        number, first = next(self._contest.numbers), rng.randrange(PAGES_MAX)
        pages, other = range(first, rng.randint(first + 1, PAGES_MAX)), f"{self._journal}.{number}"
        call: Callable[[], object]
        if name == "write":
            change = filled(pages, number) | {"length": max(self._state["length"], pages.stop)}
            call = partial(self._call, calls.write, handle, pages, number)
        elif name == "truncate":
            change = filled(range(first, PAGES_MAX), 0) | {"length": first}
            call = partial(self._call, calls.truncate, handle, first)
        elif name == "punch":
            change, call = filled(pages, 0), partial(self._call, calls.punch, handle, pages)
        elif name == "publish" or not self._state["journal"]:
            # No lock guards the creation of a file, so each has a name of its own at first.
            self._call(store, other, str(number))
            name = "rename"
            change, call = {"journal": number}, partial(self._call, os.rename, other, self._journal)
        elif name == "unlink":
            change, call = {"journal": 0}, partial(self._call, os.unlink, self._journal)
        else:
            change, call = {"journal": 0}, partial(self._call, os.rename, self._journal, other)

        yield name
        self._model.on_change(self._machine, change)
        self._state |= change
        call()


class Contest:
    """A file with its two contenders."""

    def __init__(self, outage: "Outage", name: str) -> None:
        self.round, self.name, self.path = outage.round, name, f"{name}/data"
        self.rng = random.Random(self.round.rng.random())
        self.first_length = self.rng.choice([0, 1, PAGES_MAX, PAGES_MAX])
        self.model, self.numbers = LockedFile(self.first_length), itertools.count(1)
        self.lock_kind = self.rng.choice(["flock", "lockf"])
        self.near = Contender(self, "near", outage.near, lambda: False)
        self.far = Contender(self, "far", outage.far, outage.may_fail)
        self._phases = outage.phases
        self._interrupted: Turn = iter([])
        self._is_violated = self._is_cut_under_lock = False

    def guarded(self, stage: Callable[["Contest"], None], *contenders: Contender) -> None:
        """After a violation, the contenders of this stage give up the lock, and no further stage begins."""
        with self.round.reporting(self.name):
            try:
                if not self._is_violated:
                    stage(self)
            except Violation:
                is_first, self._is_violated = not self._is_violated, True
                for contender in contenders:
                    with suppress(Violation):
                        contender.close()
                if is_first:
                    raise

    def begin(self) -> None:
        """Takes some whole turns, and stops the far program before a random call."""
        first = self.rng.choices([self.near, self.far], k=self.rng.randint(1, 2))
        for contender in first + self.rng.choice([[], [self.far, self.near], [self.far, self.near]]):
            contender.take_turn()
        changes = self.rng.randint(1, 4)
        self._interrupted = self.far.turn(changes)
        names = list(itertools.islice(self._interrupted, self.rng.randint(1, changes + 2)))
        self._is_cut_under_lock = len(names) > 1
        self.round.counts.update(f"cuts before {name}" for name in names[-1:])

    def go_on_far(self) -> None:
        rng = self.far.rng
        # Some calls arrive only when the lock is lost.
        self._phases.drained.wait(rng.choice([0, 0, 0, rng.uniform(0, 2 * LOCK_LEASE_SECONDS)]))
        for _ in self._interrupted:
            pass
        if rng.random() < 0.7:
            self._phases.healed.wait()
        while not self._phases.drained.wait(rng.uniform(0, 15)) and not self._is_violated:
            self.far.take_turn()

    def go_on_near(self) -> None:
        rng = self.near.rng
        pause_max = rng.choice([6, 6, 12])
        # Without a rival, the far mount keeps whatever a failed call has left.
        if rng.random() < (0.1 if self._is_cut_under_lock else 0.6):
            return
        while not self._phases.drained.wait(rng.uniform(0, pause_max)) and not self._is_violated:
            for _ in self.near.turn(rng.randint(1, 4)):
                if rng.random() < 0.05:
                    self._phases.drained.wait(rng.uniform(0, 10))

    def finish(self) -> None:
        end = time.monotonic() + PATIENCE
        self.far.take_turn()
        # A mount that has lost delayed changes refuses further ones for good.
        while self.far.has_failed and not self.round.world.writes_behind:
            if time.monotonic() > end:
                raise Violation("a file stays unusable after an outage", self.path)
            self.far.close()
            time.sleep(1)
            self.far.take_turn()
        self.far.close()
        self.near.take_turn(changes_max=0)
        self.near.close()


class Outage:
    def __init__(self, this: Round) -> None:
        self.round, self.phases, rng = this, Phases(), this.rng
        self._servers = rng.choice([MASTERS, MASTERS, MASTERS + STORES, STORES, STORES, [rng.choice(STORES)]])
        self._drops_replies = rng.random() < 0.2
        self._seconds = rng.uniform(1, 15) if rng.random() < 0.3 else LOCK_LEASE_SECONDS + rng.uniform(4, 10)
        # Without the masters, a long wait outlasts the lease. Without the stores, only a short one frees a lock.
        is_impatient = rng.random() < (0.3 if MASTERS[0] in self._servers else 0.8)
        self._options = ["--wait", str(rng.randint(2, 5))] if is_impatient else []

        self.near, self.far = this.mount("near"), this.mount("far", *self._options, is_far=True)
        self._bystander = this.program(self.far, "aside")
        self._contests = [Contest(self, this.new_name("file")) for _ in range(FILES)]

    def may_fail(self) -> bool:
        """Whether the far mount has a reason for errors. On a busy machine, a short wait is one."""
        return bool(self._options) or self.phases.cut.is_set()

    def run(self) -> None:
        self._make_files()
        with ThreadPoolExecutor(2 * FILES + 1) as pool:
            list(pool.map(lambda each: each.guarded(Contest.begin, each.near, each.far), self._contests))
            time.sleep(self.round.rng.choice([0, 1, CONTENTION_SECONDS + 1, CONTENTION_SECONDS + 1]))
            self._cut_off(pool)
            list(pool.map(lambda each: each.guarded(Contest.finish, each.near, each.far), self._contests))

    def _make_files(self) -> None:
        maker = self.round.program(self.near, "setup")
        for name, length in [("aside", 0), *((each.name, each.first_length) for each in self._contests)]:
            maker.call(os.mkdir, name)
            maker.call(calls.create, f"{name}/data", length)
        maker.call(sync, ".")

    def _cut_off(self, pool: ThreadPoolExecutor) -> None:
        dropped = "replies of" if self._drops_replies else "requests to"
        try:
            self.phases.cut.set()
            with self.round.world.far.cut_off(self._servers, drops_replies=self._drops_replies):
                self.round.note(" ".join(["far", *self._options, "loses", dropped, *self._servers]))
                tasks = [pool.submit(self._rename_without_lock)]
                for each in self._contests:
                    tasks.append(pool.submit(each.guarded, Contest.go_on_far, each.far))
                    tasks.append(pool.submit(each.guarded, Contest.go_on_near, each.near))
                time.sleep(self._seconds)
            self.round.note("the outage ends")
            self.phases.healed.set()
            # TCP doubles its pauses, so that it retransmits after about 3, 7, 13 and 27 s.
            time.sleep(min(self._seconds + 1, 12))
        finally:
            self.phases.healed.set()
            self.phases.drained.set()
        for task in tasks:
            task.result()

    def _rename_without_lock(self) -> None:
        """The loss of other programs' locks is no reason to fail."""
        if not self._options and not self.round.world.writes_behind:
            with self.round.reporting("aside"):
                self._bystander.call(os.rename, "aside/data", "aside/renamed")
