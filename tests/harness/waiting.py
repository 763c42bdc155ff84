"""Waits for a condition."""

import time
from collections.abc import Callable
from typing import TypeVar

# Seconds after which something that takes a moment on an idle machine counts as failed.
PATIENCE = 90.0

T = TypeVar("T")


class TimedOut(AssertionError):
    """A condition has not become true in time."""


def until(what: str, look: Callable[[], T | None], within: float = PATIENCE, every: float = 0.05) -> T:
    """Returns the first true result of `look`. Both times are in seconds."""
    end = time.monotonic() + within
    while not (found := look()):
        if time.monotonic() > end:
            raise TimedOut(f"not within {within} s: {what}")
        time.sleep(every)
    return found
