"""What the parts need for a round: a directory, mounts, programs, and the history for reports."""

import itertools
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime

from harness import Cluster, Mount, Violation
from harness.network import FarMachine

from programs import Program

# The number of calls that are printed with a violation.
SHOWN = 30


@dataclass(frozen=True)
class World:
    cluster: Cluster
    far: FarMachine
    mode: str
    steps: int

    @property
    def writes_behind(self) -> bool:
        return self.mode == "write-behind"


class Round:
    """Each line of its history has a subject, such as a file. Those with an empty one concern all."""

    def __init__(self, world: World, part: str, seed: int, counts: Counter[str]) -> None:
        self.world, self.counts = world, counts
        self.name = f"{part}-{seed}"
        self.rng = random.Random(self.name)
        # The subject of calls whose program has none of its own.
        self.subject = ""
        # The first report for each kind of violation.
        self.reports: dict[str, str] = {}
        self._seed, self._numbers = seed, itertools.count(1)
        self._history: list[tuple[str, str]] = []
        self._mounts: list[Mount] = []
        self._programs: list[Program] = []
        world.cluster.run("mkdir", f"/{self.name}")

    def new_name(self, prefix: str) -> str:
        return f"{prefix}{next(self._numbers)}"

    def mount(self, machine: str, *options: str, is_far: bool = False) -> Mount:
        """Mounts the directory of this round."""
        start = self.world.far.mount if is_far else self.world.cluster.mount_detached
        mode = [] if self.world.mode == "default" else [f"--{self.world.mode}"]
        self._mounts.append(start(f"{self.name}-{machine}", "--root", f"/{self.name}", *mode, *options))
        return self._mounts[-1]

    def program(self, mount: Mount, subject: str = "") -> Program:
        machine = mount.point.name.removeprefix(f"{self.name}-")
        self._programs.append(Program(mount.point, lambda text: self.note(f"{machine}: {text}", subject)))
        return self._programs[-1]

    def note(self, text: str, subject: str = "") -> None:
        self._history.append((subject or self.subject, f"{datetime.now(UTC):%T.%f} {text}"))

    @contextmanager
    def reporting(self, subject: str = "") -> Iterator[None]:
        """A violation ends only this block, so that a frequent one does not hide the others."""
        try:
            yield
        except Violation as violation:
            lines = [text for about, text in self._history if about in ("", subject or self.subject)]
            report = "\n    ".join([f"seed {self._seed}: {violation}", *lines[-SHOWN:]])
            self.reports.setdefault(violation.kind, report)
            self.note(f"violation: {violation}", subject)

    def end(self) -> None:
        # The mounts come first, since a program whose call hangs cannot end before them.
        for mount in self._mounts:
            mount.kill()
        for program in self._programs:
            program.kill()
        if self.reports:
            lines = (f"{subject:8}{text}\n" for subject, text in self._history)
            (self.world.cluster.home / f"{self.name}-history.log").write_text("".join(lines))
