"""What the holder of a lock may find in the locked file, and in the journal beside it."""

import threading

from harness import Violation

from outage_calls import PAGES_MAX, View

# The numbers at places: the length, the journal and each page. Pages behind the end have 0.
State = dict[str, int]


def filled(pages: range, number: int) -> State:
    return {f"page {page}": number for page in pages}


def state_of(view: View) -> State:
    pages = {f"page {page}": number for page, number in enumerate(view.pages)}
    return {"length": len(view.pages), "journal": view.journal} | filled(range(PAGES_MAX), 0) | pages


class LockedFile:
    """A change is possible once its call begins, and certain once it is synced.

    A machine's first look under the lock settles all that the former holder has left open. From then on, no call of
    the former holder may have an effect, whenever it began and whatever it returns.
    """

    def __init__(self, length: int) -> None:
        self._mutex = threading.Lock()
        self._holder = ""
        # After a failure, the holder's changes can take effect late and in any order, until another machine locks.
        self._is_in_doubt = False
        self._settle(state_of(View([0] * length, [], 0)))

    def _settle(self, state: State) -> None:
        self._possible = {place: {number} for place, number in state.items()}

    def on_change(self, machine: str, change: State) -> None:
        with self._mutex:
            if machine == self._holder:
                for place, number in change.items():
                    self._possible[place].add(number)

    def on_sync(self, machine: str, state: State) -> None:
        with self._mutex:
            if machine == self._holder and not self._is_in_doubt:
                self._settle(state)

    def on_doubt(self, machine: str) -> None:
        with self._mutex:
            self._is_in_doubt |= machine == self._holder

    def on_look(self, machine: str, view: View, *, is_first: bool) -> None:
        with self._mutex:
            if machine != self._holder:
                if not is_first:
                    raise Violation("two machines hold a lock", f"{machine} got no error after its loss")
                self._holder, self._is_in_doubt = machine, False

            self._check(machine, state_of(view))
            if self._is_in_doubt:
                return
            self._settle(state_of(view))
            if any(mapped != read for mapped, read in zip(view.mapped, view.pages, strict=False)):
                raise Violation("a mapping shows old pages under a lock", f"{machine} finds {view}")

    def _check(self, machine: str, state: State) -> None:
        for place, number in state.items():
            possible = self._possible[place]
            if place == "length":
                # Any part of the unsynced writes can be missing.
                possible = set(range(min(possible), max(possible) + 1))
            if number not in possible:
                raise Violation(
                    f"the holder of a lock finds a wrong {place.split()[0]}",
                    f"{machine} finds {number} as {place}, which should be one of {sorted(possible)}",
                )
