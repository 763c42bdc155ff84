"""The runner of the random suites: their common options, the loop over seeds, and the verdict."""

import itertools
import random
import sys
import time
from argparse import ArgumentParser, Namespace, RawDescriptionHelpFormatter
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

from .namespaces import run_isolated


class Violation(Exception):
    """A promise is broken. Violations with the same `kind` count as one."""

    def __init__(self, kind: str, details: object = "") -> None:
        super().__init__(kind if details == "" else f"{kind}: {details}")
        self.kind, self.details = kind, details


def require(holds: object, kind: str, details: object = "") -> None:
    if not holds:
        raise Violation(kind, details)


class Verdict:
    """The places, such as rounds, at which each kind of violation was seen."""

    def __init__(self) -> None:
        self.violations: dict[str, list[str]] = {}

    def add(self, kind: str, place: str) -> bool:
        """Returns whether this is the first violation of its kind."""
        self.violations.setdefault(kind, []).append(place)
        return len(self.violations[kind]) == 1

    def exit_if_violated(self) -> None:
        for kind, places in self.violations.items():
            print(f"violation: {kind} ({len(places)} times, in {', '.join(dict.fromkeys(places))})")
        if self.violations:
            sys.exit(1)


class Rounds(Verdict):
    """Rounds that each have the next seed. The suite counts the unit of the run's length in `counts`."""

    def __init__(self, args: Namespace) -> None:
        super().__init__()
        self.counts = Counter[str]()
        self._args, self._began = args, time.monotonic()

    def is_over(self) -> bool:
        if self._args.seconds:
            return bool(time.monotonic() - self._began > self._args.seconds)
        return bool(self.counts[self._args.unit] >= self._args.length)

    def seeds(self, describe: Callable[[int], str]) -> Iterator[int]:
        """Prints and yields each seed, until the run is over or a violation ends it."""
        for seed in itertools.count(self._args.seed):
            # The line is one write, since other processes may print at the same time.
            print(f"seed {seed}, {self._args.mode}: {describe(seed)}\n", end="")
            yield seed
            if self.is_over() or (self.violations and not self._args.keep_going):
                return

    def summary(self) -> str:
        return ", ".join(f"{count} {what}" for what, count in self.counts.most_common())


class Runner(ArgumentParser):
    """The command line of a suite. It has `--seed`, and the suite adds its own options."""

    def __init__(self, description: str | None, epilog: str | None = None) -> None:
        super().__init__(description=description, epilog=epilog, formatter_class=RawDescriptionHelpFormatter)
        self.add_argument("--seed", type=int, default=random.randrange(1 << 30), help="fixes the choices")

    def add_keep_going(self) -> None:
        self.add_argument("--keep-going", action="store_true", help="after a violation, begin the next round")

    def add_rounds(self, unit: str, default: int, about: str) -> None:
        """Adds the options of `Rounds`. The length of the run is given in seconds, or as `--<unit>`."""
        length, modes = self.add_mutually_exclusive_group(), self.add_mutually_exclusive_group()
        length.add_argument(f"--{unit}", dest="length", metavar="N", type=int, default=default, help=about)
        length.add_argument("--seconds", type=float, help="go on for so long")
        for mode in ["strict", "write-behind"]:
            modes.add_argument(f"--{mode}", dest="mode", action="store_const", const=mode, help="for mounts")
        self.set_defaults(unit=unit, mode="default")
        self.add_keep_going()

    def run(self, suite: Callable[[Path, Namespace], None]) -> None:
        """Runs the suite by `run_isolated`. This prints the seed, unless `Rounds` does so for each round."""
        args = self.parse_args()

        def begin(home: Path) -> None:
            if "unit" not in args:
                print(f"seed {args.seed}")
            suite(home, args)

        run_isolated(begin)
