"""Gives background checks only the processor time that no other check wants."""

import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

IDLE = ["chrt", "--idle", "0"]
ENDING_SECONDS = 5


@contextmanager
def lowest_priority() -> Iterator[list[str]]:
    """Yields the words to put before a command.

    Outside of a control group, the kernel divides the cores evenly among sessions, and `chrt` counts only within one.
    With control groups of version 2, systemd or the container has made a group. With version 1, this makes one.
    """
    own = re.search(r":cpu(?:,cpuacct)?:(.*)", Path("/proc/self/cgroup").read_text())
    if not own or not os.access(f"/sys/fs/cgroup/cpu{own[1]}/cpu.idle", os.W_OK):
        yield IDLE
        return

    group = Path(f"/sys/fs/cgroup/cpu{own[1]}/cairn-ci-{os.getpid()}")
    group.mkdir(exist_ok=True)
    try:
        (group / "cpu.idle").write_text("1")
        yield ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs"), *IDLE]
    finally:
        # After an interruption, a process may still be ending.
        deadline = time.monotonic() + ENDING_SECONDS
        while (group / "cgroup.procs").read_text() and time.monotonic() < deadline:
            time.sleep(0.1)
        with suppress(OSError):
            group.rmdir()
