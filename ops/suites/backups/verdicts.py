"""What a run has done, and which promises it has seen broken."""

from collections import Counter, deque
from datetime import UTC, datetime

# The number of lines of the history that are printed with a violation.
SHOWN = 25


class Violation(Exception):
    """A promise is broken, and the state of the sites is no longer known."""

    def __init__(self, kind: str, details: object) -> None:
        super().__init__(f"{kind}: {details}")
        self.kind, self.details = kind, details


def require(holds: object, kind: str, details: object = "") -> None:
    if not holds:
        raise Violation(kind, details)


class Record:
    def __init__(self) -> None:
        # How troubles have turned out. This shows whether they have hit anything.
        self.outcomes = Counter[str]()
        # The places at which each kind of violation was seen.
        self.violations: dict[str, list[str]] = {}
        # The `diverged` snapshots that commands have named on standard error.
        self.named: set[str] = set()
        self._place = "the start"
        self._history = deque[str](maxlen=SHOWN)

    def begin(self, place: str) -> None:
        self._place = place
        self.note(f"--- {place}")

    def note(self, text: str) -> None:
        self._history.append(f"{datetime.now(UTC):%T.%f} {text}")

    def show(self, headline: str) -> None:
        print(headline, *self._history, sep="\n    ")

    def expect(self, holds: object, kind: str, details: object = "") -> None:
        """Like `require`, for a violation after which the round can go on."""
        if not holds:
            self.report(kind, details)

    def report(self, kind: str, details: object) -> None:
        if kind not in self.violations:
            self.show(f"wrong in {self._place}: {kind}: {details}")
        self.violations.setdefault(kind, []).append(self._place)

    def conclude(self) -> int:
        """Prints the result, and returns the exit status."""
        print("outcomes: " + ", ".join(f"{count} {what}" for what, count in sorted(self.outcomes.items())))
        for kind, places in self.violations.items():
            print(f"violation: {kind} ({len(places)} times, first in {places[0]})")
        if not self.violations:
            print("all is well")
        return 1 if self.violations else 0
