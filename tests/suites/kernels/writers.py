"""Runs in a guest: checks what was confirmed before earlier power cuts, and then writes until the next one.

usage: writers.py write|check [ROUND/WRITER=STEPS...]

Each writer prints `confirmed ROUND/WRITER` after each step. The host counts these lines, and passes the counts to the next
guest. So a count can be too low, but never too high.
"""

import itertools
import os
import random
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from queue import SimpleQueue

from inside import expect, mount, report, start_smallest_cluster, with_logs

# Stores keep small writes in their log, and large ones beside it.
FILE_BYTES = [700, 50_000, 400_000]
RECORD_BYTES = 500
PAGE_BYTES = 4096
PAGES = 3


def content(step: int, length: int) -> bytes:
    """What a step writes. It begins with the number of the step."""
    return step.to_bytes(4) + random.Random(step).randbytes(length - 4)


def stored_in(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""


def file_of(step: int) -> bytes:
    return content(step, FILE_BYTES[step % len(FILE_BYTES)])


def write_files(directory: Path) -> Iterator[None]:
    for step in itertools.count():
        (directory / str(step)).write_bytes(file_of(step))
        yield


def lost_files(directory: Path, steps: int) -> list[int]:
    return [step for step in range(steps) if stored_in(directory / str(step)) != file_of(step)]


def write_records(directory: Path) -> Iterator[None]:
    with (directory / "records").open("ab", buffering=0) as file:
        for step in itertools.count():
            file.write(content(step, RECORD_BYTES))
            yield


def lost_records(directory: Path, steps: int) -> list[int]:
    """Records that were not confirmed may be there, too, but only complete and in their place."""
    stored = stored_in(directory / "records")
    offsets = range(0, max(steps * RECORD_BYTES, len(stored)), RECORD_BYTES)
    return [step for step, at in enumerate(offsets) if stored[at : at + RECORD_BYTES] != content(step, RECORD_BYTES)]


def write_pages(directory: Path) -> Iterator[None]:
    with (directory / "pages").open("wb", buffering=0) as file:
        for step in itertools.count():
            file.seek(step % PAGES * PAGE_BYTES)
            file.write(content(step, PAGE_BYTES))
            os.fsync(file)
            yield


def lost_pages(directory: Path, steps: int) -> list[int]:
    """Each page must be that of its last confirmed step, or of a later one."""
    stored, lost = stored_in(directory / "pages"), []
    for step in range(steps)[-PAGES:]:
        page = stored[step % PAGES * PAGE_BYTES :][:PAGE_BYTES]
        found = int.from_bytes(page[:4])
        if found < step or found % PAGES != step % PAGES or page != content(found, PAGE_BYTES):
            lost.append(step)
    return lost


def write_names(directory: Path) -> Iterator[None]:
    (directory / "0").mkdir()
    for step in itertools.count():
        yield
        (directory / str(step)).rename(directory / str(step + 1))


def lost_names(directory: Path, steps: int) -> list[int]:
    """The one name must be that of the last confirmed step, or of a later one."""
    names = [int(path.name) for path in directory.glob("*")]
    return list(range(names[0] + 1 if len(names) == 1 else 0, steps))


@dataclass(frozen=True)
class Writer:
    # Yields whenever a call has returned after which the manual promises that a step is durable.
    write: Callable[[Path], Iterator[None]]
    # Those of the first steps that are missing or wrong.
    lost: Callable[[Path, int], list[int]]


WRITERS = {
    "files": Writer(write_files, lost_files),
    "records": Writer(write_records, lost_records),
    "pages": Writer(write_pages, lost_pages),
    "names": Writer(write_names, lost_names),
}


def check(point: Path, counts: dict[str, int]) -> None:
    lost = {name: WRITERS[Path(name).name].lost(point / name, steps) for name, steps in counts.items()}
    losses = [f"{name} lacks {len(steps)} of {counts[name]} steps, first {steps[0]}" for name, steps in lost.items() if steps]
    expect(not losses, "confirmed writes are missing or wrong:\n" + "\n".join(losses))


def write(point: Path, name: str) -> None:
    (point / name).mkdir(parents=True)
    for _ in WRITERS[Path(name).name].write(point / name):
        # One call, so that the lines of two threads do not mix.
        os.write(sys.stdout.fileno(), f"confirmed {name}\n".encode())


def write_all(point: Path, names: list[str]) -> None:
    """Only the power cut or an error ends this."""
    errors = SimpleQueue[threading.ExceptHookArgs]()
    threading.excepthook = errors.put
    print("writing", *names)
    for name in names:
        threading.Thread(target=write, args=[point, name], daemon=True).start()
    sys.exit(f"a write has failed before the power cut: {errors.get().exc_value}")


def main() -> None:
    counts = {name: int(steps) for name, steps in (word.split("=") for word in sys.argv[2:])}
    cuts = len({Path(name).parent for name in counts})
    start_smallest_cluster()
    point = mount("mnt")
    if cuts:
        check(point, counts)
        report(f"all {sum(counts.values())} confirmed writes are there after power cut {cuts}")
    else:
        # The new cluster's own files are not what is checked.
        os.sync()
    if sys.argv[1] == "write":
        write_all(point, [f"{cuts}/{writer}" for writer in WRITERS])


with_logs(main)
