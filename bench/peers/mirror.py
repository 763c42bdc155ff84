#!/usr/bin/env python3
"""Compares `cairn mirror` with `rsync -aHAX --delete` between mounts of the same two clusters.

usage: mirror.py [--files 20000] [--mib 1024] [--write-behind]        needs root and rsync; CAIRN names the binary

It copies FILES files of 4 KiB, and a large file of MIB. Then it adds nine times as many empty files, and changes
100 files in each round. rsync gets new mounts each time, as it would after a night.
"""

import argparse
import contextlib
import os
import random
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

CAIRN = os.path.abspath(os.environ.get("CAIRN", Path(__file__).parent / "../../target/release/cairn"))
FILES_PER_DIRECTORY, CHANGED_FILES, ROUNDS = 1000, 100, 5


def cairn(line: str) -> bytes:
    return subprocess.run([CAIRN, *line.split()], check=True, stdout=subprocess.PIPE).stdout


@contextlib.contextmanager
def mounted(cluster: str, write_behind: bool) -> Iterator[Path]:
    point = Path(f"{cluster}.mnt")
    point.mkdir(exist_ok=True)
    cairn(f"--cluster {cluster} mount --detach {point} {'--write-behind' if write_behind else ''}")
    try:
        yield point
        subprocess.run(["sync", point], check=True)
    finally:
        subprocess.run(["umount", point], check=True)


def mirror(name: str, to: str) -> tuple[float, int]:
    """The seconds of one round, and the peak memory of its process in MiB."""
    began = time.monotonic()
    child = subprocess.Popen([CAIRN, "mirror", f"a:/{name}", f"b:/{to}"], stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(child.pid, 0)
    assert status == 0, "the mirror has failed"
    return time.monotonic() - began, usage.ru_maxrss // 1024


def rsync(name: str, to: str, write_behind: bool) -> float:
    with mounted("a", False) as source, mounted("b", write_behind) as copy:
        began = time.monotonic()
        subprocess.run(["rsync", "-aHAX", "--delete", f"{source}/{name}/", f"{copy}/{to}/"], check=True)
        subprocess.run(["sync", copy], check=True)
        return time.monotonic() - began


def file_of(top: Path, number: int) -> Path:
    return top / str(number // FILES_PER_DIRECTORY) / str(number)


def make_files(name: str, count: int, length: int) -> None:
    with mounted("a", True) as point:
        for number in range(count):
            path = file_of(point / name, number)
            if number % FILES_PER_DIRECTORY == 0:
                path.parent.mkdir(parents=True)
            with path.open("wb") as file:
                for start in range(0, length, 1 << 20):
                    file.write(os.urandom(min(length - start, 1 << 20)))


def overwrite(name: str, numbers: list[int]) -> None:
    with mounted("a", False) as point:
        for number in numbers:
            with file_of(point / name, number).open("r+b") as file:
                file.write(os.urandom(4096))


def round_with_changes(files: int) -> float:
    seconds = []
    for _ in range(ROUNDS):
        overwrite("small", random.sample(range(files), CHANGED_FILES))
        seconds.append(mirror("small", "small")[0])
    return statistics.median(seconds)


@contextlib.contextmanager
def stream_of(name: str, what: str) -> Iterator[None]:
    """Prints the length of the stream with the changes that are made meanwhile."""
    cairn(f"--cluster a snapshot create /{name} before")
    yield
    cairn(f"--cluster a snapshot create /{name} after")
    print(f"{what}: a stream of {len(cairn(f'--cluster a send /{name} after --from before'))} bytes", flush=True)


def row(what: str, ours: float, theirs: float) -> None:
    print(f"{what}: mirror {ours:.2f} s, rsync {theirs:.2f} s, ratio {theirs / ours:.2f}", flush=True)


def first_copy(name: str, count: int, length: int, rounds: int, write_behind: bool) -> None:
    """The programs take turns in going first, since the disk is slower at some times than at others."""
    make_files(name, count, length)
    ours, theirs = [], []
    for turn in range(2 * rounds):
        if turn % 4 in (0, 3):
            ours.append(mirror(name, f"{name}{turn or ''}"))
        else:
            theirs.append(rsync(name, f"{name}{turn}", write_behind))
    seconds, memory = zip(*ours, strict=True)
    row(f"first copy of {count} {name} files ({max(memory)} MiB of memory)", statistics.median(seconds), statistics.median(theirs))


def measure(files: int, mib: int, write_behind: bool) -> None:
    first_copy("large", 1, mib << 20, 3, write_behind)
    first_copy("small", files, 4096, 1, write_behind)
    among_few = round_with_changes(files)
    make_files("small/more", 9 * files, 0)
    seconds, memory = mirror("small", "small")
    print(f"first copy of {9 * files} empty files ({memory} MiB of memory): mirror {seconds:.2f} s", flush=True)
    among_many = round_with_changes(files)
    overwrite("small", random.sample(range(files), CHANGED_FILES))
    row(f"{CHANGED_FILES} changed files among {10 * files}", among_many, rsync("small", "small", write_behind))
    print(f"the same among {files}: mirror {among_few:.2f} s")
    with stream_of("small", f"a moved directory of {9 * files} files"):
        cairn("--cluster a mv /small/more /small/0/moved")
    with stream_of("large", f"4 KiB overwritten in {mib} MiB"):
        overwrite("large", [0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, default=20_000)
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--write-behind", action="store_true", help="for the mount to which rsync writes")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as home, contextlib.ExitStack() as clusters:
        os.chdir(home)
        os.environ["XDG_CONFIG_HOME"] = home
        for cluster in "ab":
            cairn(f"up --detach --dir {cluster} --chunkservers 3")
            clusters.callback(cairn, f"down --dir {cluster}")
        measure(args.files, args.mib, args.write_behind)


if __name__ == "__main__":
    main()
