"""Kills and signals programs in their calls while servers pause, and compares what follows with a local disk.

The call in which a program dies may happen or not. So each case is repeated in a local directory, without that call
and with it. Each result and each file must be as in one of the two; only a hole may be punched in part.
"""

import itertools
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from harness import Violation

import kill_calls as calls
from kill_calls import MAPPED, PAGE, SECTOR, Case, Step
from programs import Program
from rounds import Round

# So many cases share a pause.
AT_ONCE = 8
LARGE = 48 << 20
DATA = ["write", "write_synced", "write_direct", "append", "ftruncate", "punch", "allocate", "read", "fsync", "chmod"]
NAMES = ["truncate", "unlink", "replace", "move", "link", "mkdir", "rmdir", "symlink", "setxattr"]
LOCKS = ["test_lock", "try_lock", "lock", "unlock", "close"]
VICTIM = [*DATA, *NAMES, *LOCKS, "empty", "create", "copy", "extend"]
# Half of the victims do what is common among programs.
HABITS = [
    ["write", "write"],
    ["write", "fsync"],
    ["write", "close"],
    ["extend", "write_synced"],
    ["unlink"],
    ["replace"],
    ["test_lock"],
]
HEIR = [*DATA, *NAMES, "create", *["save", "write"] * 5]
SERVERS = [[], ["m1"], ["m1"], ["cs1"], ["cs1", "cs2", "cs3"], ["cs1", "cs2", "cs3"], ["m1", "cs1", "cs2", "cs3"]]

Seen = dict[str, str]


@dataclass(frozen=True)
class Played:
    case: Case
    # The call in which the victim may have died.
    last: str
    # What a local directory ends with, without that call and with it.
    expected: list[Seen]


def runs(text: str | None) -> str:
    """Shortens the sectors of a file."""
    if text is None or len(text) < 30:
        return str(text)
    return " ".join(f"{len(list(same))}{mark}" for mark, same in itertools.groupby(text))


def to_whole_pages(sectors: str) -> str:
    return sectors + "." * (-len(sectors) % (PAGE // SECTOR))


def is_punched_in_part(found: str, whole: str, punched: str) -> bool:
    return len(found) == len(whole) and all(mark in both for mark, *both in zip(found, whole, punched))


class Kills:
    def __init__(self, this: Round) -> None:
        self._this, self._rng = this, this.rng
        self._mount, self._other = this.mount("a"), this.mount("b")
        self._local = this.world.cluster.home / f"{this.name}-local"
        self._local.mkdir()
        self._parents = [this.program(self._mount) for _ in range(AT_ONCE)]
        self._reference = Program(self._local, lambda _: None)
        self._outsider = Program(self._other.point, lambda _: None)

    def run(self) -> None:
        earlier: list[Played] = []
        for _ in range(0, self._this.world.steps, AT_ONCE):
            played = self._play([self._new_case(may_be_large=number == 0) for number in range(AT_ONCE)])
            # These have had the time of another pause for late changes.
            self._check_files(earlier)
            earlier = played
            # A long run would fill the disk.
            self._this.world.cluster.run("admin", "empty-trash")
        self._check_files(earlier)
        self._reference.kill()
        self._outsider.kill()
        shutil.rmtree(self._local)

    def _new_case(self, may_be_large: bool) -> Case:
        rng = self._rng
        is_large = may_be_large and rng.random() < 0.4
        size = LARGE if is_large else 2 * MAPPED
        marks = iter(b"ABCDEFGH")

        def step(name: str) -> Step:
            offset = rng.choice([0, size - MAPPED]) + rng.randrange(MAPPED // SECTOR) * SECTOR
            # A write within one page is not torn by a kill.
            length = rng.randint(1, 8 - offset // SECTOR % 8) * SECTOR
            return Step(name, offset, SECTOR if name == "append" else length, bytes([next(marks)]))

        victim = rng.choice(HABITS) if rng.random() < 0.5 else rng.choices(VICTIM, k=rng.randint(1, 3))
        heir = ["save"] if victim[-1] in NAMES and rng.random() < 0.5 else rng.choices(HEIR, k=rng.randint(0, 2))
        if is_large:
            victim, heir = ["punch"], ["write"]
        return Case(
            name=self._this.new_name("case"),
            size=size,
            locks=rng.random() < 0.6,
            inherits=rng.random() < 0.5,
            victim=tuple(map(step, victim)),
            how=rng.choice([signal.SIGKILL, signal.SIGKILL, signal.SIGTERM, signal.SIGALRM]),
            delay=rng.choice([0.002, 0.02, 0.1, 0.2]) * rng.uniform(0.5, 1),
            heir=tuple(map(step, heir)),
        )

    def _play(self, cases: list[Case]) -> list[Played]:
        cluster = self._this.world.cluster
        servers, seconds = self._rng.choice(SERVERS), self._rng.choice([0.5, 1, 1, 2.8])
        for case in cases:
            # Another mount makes the files, so that this one has neither pages nor a delegation.
            self._outsider.call(calls.make_files, self._other.point / case.name, case.size)
        for parent, case in zip(self._parents, cases):
            self._this.subject = case.name
            self._this.note(f"{case}; {servers} pause for {seconds} s")
            parent.call(calls.prepare, self._mount.point / case.name, case, len(case.victim))

        self._this.subject = "pause"
        for parent in self._parents:
            parent.call(calls.look_up)
        with ThreadPoolExecutor(AT_ONCE) as threads:
            for server in servers:
                cluster.signal(server, signal.SIGSTOP)
            plays = [threads.submit(parent.call, calls.play, True) for parent in self._parents]
            time.sleep(seconds if servers else 0)
            for server in servers:
                cluster.signal(server, signal.SIGCONT)

        played = []
        for parent, case, play in zip(self._parents, cases, plays):
            self._this.subject = case.name
            self._this.counts["cases"] += 1
            with self._this.reporting():
                results = play.result()
                self._this.note(str(results))
                played.append(self._check_calls(case, results, parent.call(calls.look)))
        return played

    def _check_calls(self, case: Case, results: dict[str, list[str]], seen: Seen) -> Played:
        returned = len(results["victim"])
        is_interrupted = returned < len(case.victim)
        last = case.victim[returned].name if is_interrupted else "exit"
        self._this.counts["calls in which a program died"] += is_interrupted

        def by_name(of: dict[str, list[str]]) -> Seen:
            heir = ["lock"] * case.locks + [step.name for step in case.heir]
            named = [("victim", [step.name for step in case.victim[:returned]]), ("heir", heir)]
            return {
                f"{name} of the {who} (step {number})": result
                for who, names in named
                for number, (name, result) in enumerate(zip(names, of[who]))
            }

        calls_expected, files_expected = [], []
        for steps in range(returned, returned + is_interrupted + 1):
            directory = self._local / case.name
            self._reference.call(calls.make_files, directory, case.size)
            self._reference.call(calls.prepare, directory, case, steps)
            local = by_name(self._reference.call(calls.play, False))
            calls_expected.append(local | self._reference.call(calls.look))
            files_expected.append(self._reference.call(calls.contents, directory))
            shutil.rmtree(directory)

        self._compare(Played(case, last, calls_expected), by_name(results) | seen)
        if not seen["open file"].startswith(seen["mapping"]):
            raise Violation("the mapping differs from the file", f"{runs(seen['mapping'])} after {last}")
        return Played(case, last, files_expected)

    def _check_files(self, all_played: list[Played]) -> None:
        for played in all_played:
            directory = self._other.point / played.case.name
            with self._this.reporting(played.case.name):
                self._compare(played, self._outsider.call(calls.contents, directory))
            self._outsider.call(shutil.rmtree, directory)

    def _compare(self, played: Played, seen: Seen) -> None:
        for what, found in seen.items():
            allowed = [expected.get(what) for expected in played.expected]
            if found in allowed:
                continue
            # A mapping ends with the page of the length that the kernel knows, which learns another only by a call.
            if what == "mapping" and found == to_whole_pages(allowed[0] or ""):
                continue
            if played.last == "punch" and is_punched_in_part(found, allowed[0] or "", allowed[-1] or ""):
                continue
            kind = f"wrong {what.partition(' (')[0]} after {played.last}"
            raise Violation(kind, f"{what} is {runs(found)}, but must be {' or '.join(map(runs, allowed))}")
