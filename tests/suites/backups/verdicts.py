"""What a run has done, and which promises it has seen broken."""

from collections import Counter, deque
from datetime import UTC, datetime

from harness import Verdict

# The number of lines of the history that are printed with a violation.
SHOWN = 25


class Record(Verdict):
    def __init__(self) -> None:
        super().__init__()
        # How troubles have turned out. This shows whether they have hit anything.
        self.outcomes = Counter[str]()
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
        """Like `require` of the harness, for a violation after which the round can go on."""
        if not holds:
            self.report(kind, details)

    def report(self, kind: str, details: object) -> None:
        if self.add(kind, self._place):
            self.show(f"wrong in {self._place}: {kind}: {details}")

    def conclude(self) -> None:
        print("outcomes: " + ", ".join(f"{count} {what}" for what, count in sorted(self.outcomes.items())))
        self.exit_if_violated()
        print("all is well")
