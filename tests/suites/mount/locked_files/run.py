#!/usr/bin/env python3
"""Runs programs on several mounts that share files under locks, and keep them open or open them anew. Each call must
have the same result as on a local file. If one differs, prints the fewest steps that show it.

usage: run.py SEED SECONDS LOCAL MOUNT...        the programs run on the mounts in turn

LOCAL is a directory of a local file system. All others name the same directory. Mounts may cache what they promise to
(docs/consistency.md), so a program relies on what others did only when it has locked a file, or opened it after they closed it.
"""

import argparse
import itertools
import multiprocessing
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3]))

from calls import (
    FALLOC_FL_KEEP_SIZE,
    FALLOC_FL_PUNCH_HOLE,
    FALLOC_FL_ZERO_RANGE,
    FOREVER,
    PAGE,
    RECORD_BYTES,
    Differs,
    Program,
    Slot,
    record,
)
from coded import CODED_BYTES_MIN, Conversions
from harness.processes import process_of_mount
from races import RACES, Race

PROGRAMS = 4
HANDLES = 2
LOCKS = ["flock", "fcntl", "ofd"]
# The last file only grows, or is cut and grows again. Programs follow it without locks, like `tail -f`.
FILES = 5
LOG = FILES - 1
# From the first byte to the last one, which does not belong to it.
Range = tuple[int, int]
# How often each kind of step is taken.
STEPS = {"use": 80, "use anew": 8, "replace": 2, "rename": 3, "leave": 6, "drop caches": 3, "lose": 2, "crash": 1}
# With `--coded`, the share of steps that have files coded first.
CODED_SHARE = 0.05
# Files longer than this do not grow any more.
BYTES_MAX = 300 << 20
# Seconds after which a call that has not returned is an error.
HANGS = 120
# Seconds for the search for the fewest steps.
SHRINKS = 180
# The share of time for races.
RACES_SHARE = 0.3
# Each race takes up to this many calls of each program.
ROUNDS = 60
# What can be left out: locks of parts of files, races between appends and `fallocate`, searches for the end without
# `fstat` before them, and reads without a lock.
WITHOUT = ["ranges", "allocate", "ends", "follow"]


def serve(program: Program, calls: Connection) -> None:
    """Makes the calls that the main process requests, and answers each with a difference or nothing."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    while True:
        try:
            name, args = calls.recv()
        except EOFError:
            return
        try:
            getattr(program, name)(*args)
            calls.send(None)
        except Differs as e:
            calls.send(str(e))
        except (OSError, ValueError, subprocess.CalledProcessError) as e:
            calls.send(f"{type(e).__name__}: {e}")


class Worker:
    """A program in another process."""

    def __init__(self, number: int, mount: str, local: str) -> None:
        self.calls, theirs = multiprocessing.Pipe()
        self.process = multiprocessing.Process(target=serve, args=[Program(number, mount, local), theirs], daemon=True)
        self.process.start()
        theirs.close()

    def end(self) -> None:
        self.process.kill()
        self.process.join()

    def begin(self, name: str, *args: object) -> None:
        self.calls.send((name, args))

    def outcome(self) -> str | None:
        try:
            if not self.calls.poll(HANGS):
                return f"has not returned after {HANGS} s"
            answer: str | None = self.calls.recv()
            return answer
        except (EOFError, ConnectionError):
            self.process.join(1)
            return f"the program ended with {self.process.exitcode}"


def mount_process(directory: str) -> int:
    """The keeper of the mount with this directory. Its worker ends with it."""
    point = os.path.realpath(directory)
    while not os.path.ismount(point):
        point = os.path.dirname(point)
    keeper = process_of_mount(Path(point), is_worker=False)
    if not keeper:
        raise Differs(f"no process serves {point}")
    return keeper


@dataclass
class File:
    """What the programs do with a file."""

    number: int
    # The local file, which has the right content.
    local: int
    # For each program that has locked something: the handle, and the ranges.
    locked: dict[int, tuple[Slot, list[Range]]] = field(default_factory=dict)
    # The flags of each open handle, by program and number.
    handles: dict[tuple[int, int], int] = field(default_factory=dict)
    # How much of the file each program has mapped.
    mapped: dict[int, int] = field(default_factory=dict)
    # For each program that follows the log: its lengths since the program has read it, without the current one.
    lengths: dict[int, set[int]] = field(default_factory=dict)
    is_renamed: bool = False

    @property
    def name(self) -> str:
        return f"f{self.number}{'.renamed' * self.is_renamed}"

    @property
    def kind(self) -> str:
        return LOCKS[self.number % len(LOCKS)]

    @property
    def may_be_mapped(self) -> bool:
        """If so, locked ranges begin and end with a page: a mapping writes whole pages."""
        return self.number % 2 == 0

    @property
    def length(self) -> int:
        return os.fstat(self.local).st_size


class Run:
    """Takes steps in a new directory."""

    def __init__(self, options: argparse.Namespace, directory: str) -> None:
        self.options, self.log, self.directory = options, list[str](), directory
        mounts, local = options.mounts, options.local
        self.roots = [os.path.join(root, directory) for root in [local, mounts[0]]]
        for root in self.roots:
            os.mkdir(root)
        inside = [os.path.join(mount, directory) for mount in mounts]
        self.workers = [Worker(n, inside[n % len(mounts)], self.roots[0]) for n in range(PROGRAMS)]
        self.files = list[File]()

    def make_files(self) -> None:
        for number in range(FILES):
            self.call(0, "make", f"f{number}")
            self.files.append(File(number, os.open(os.path.join(self.roots[0], f"f{number}"), os.O_RDONLY)))

    def end(self) -> None:
        for worker in self.workers:
            worker.end()
        for file in self.files:
            os.close(file.local)
        for root in self.roots:
            shutil.rmtree(root)

    def call(self, worker: int, name: str, *args: object) -> None:
        shown = [f"{len(arg)} bytes {arg[:4]!r}" if isinstance(arg, bytes) else str(arg) for arg in args]
        self.log.append(f"program {worker}: {name} {', '.join(shown)}")
        self.workers[worker].begin(name, *args)
        answer = self.workers[worker].outcome()
        if answer:
            raise Differs(f"{self.log[-1]}: {answer}")

    # --- locks -------------------------------------------------------------------------------------------------

    def unlock(self, file: File, worker: int) -> None:
        slot, _ = file.locked.pop(worker)
        if worker in file.mapped:
            # Others see what was written to a mapping when `msync` has returned.
            self.call(worker, "sync_map", file.number)
        self.call(worker, "lock", slot, file.kind, 0, 0)

    def lock(self, file: File, worker: int, slot: Slot, start: int, end: int) -> None:
        for other, (handle, ranges) in list(file.locked.items()):
            overlaps = any(first < end and start < last for first, last in ranges)
            if overlaps if other != worker else handle != slot:
                self.unlock(file, other)
        _, ranges = file.locked.setdefault(worker, (slot, []))
        if not any(first <= start and end <= last for first, last in ranges):
            self.call(worker, "lock", slot, file.kind, start, end)
            ranges.append((start, end))

    def leave(self, file: File, worker: int) -> None:
        """Closes all handles and the mapping of a program, which ends its locks, too."""
        self.call(worker, "leave", file.number)
        file.locked.pop(worker, None)
        file.mapped.pop(worker, None)
        file.lengths.pop(worker, None)
        file.handles = {handle: flags for handle, flags in file.handles.items() if handle[0] != worker}

    # --- steps -------------------------------------------------------------------------------------------------

    def step(self, rng: random.Random) -> None:
        if self.options.coded and rng.random() < CODED_SHARE:
            self.have_coded(rng, self.options.coded, waits=rng.random() < 0.7)
        worker, file = rng.randrange(PROGRAMS), self.files[rng.randrange(FILES)]
        kind = rng.choices(list(STEPS), list(STEPS.values()))[0]
        if kind == "leave":
            self.leave(file, worker)
        elif kind == "drop caches":
            self.drop_caches(rng)
        elif kind == "lose":
            if self.options.full:
                self.lose(rng, self.options.full)
        elif kind == "crash":
            if self.options.crash:
                self.crash(rng, file)
        elif file.number == LOG:
            self.use_log(rng, file, worker)
        elif kind == "use":
            self.use(rng, file, worker)
        elif kind == "use anew":
            self.use_anew(rng, file, worker)
        elif kind == "replace":
            self.replace(rng, file, worker)
        elif kind == "rename":
            old, file.is_renamed = file.name, not file.is_renamed
            self.call(worker, "rename", old, file.name)
            self.call(rng.randrange(PROGRAMS), "list")

    def have_coded(self, rng: random.Random, conversions: Conversions, waits: bool) -> None:
        """Fills the files with data, since short and sparse chunks are not coded. Handles and mappings stay. The next steps
        meet either strips, or conversions in progress."""
        files = self.files[:LOG]
        for file in files:
            worker, length = rng.randrange(PROGRAMS), rng.randrange(CODED_BYTES_MIN, 3 * CODED_BYTES_MIN)
            slot = self.handle(file, worker, 0, os.O_RDWR)
            self.lock(file, worker, slot, 0, FOREVER)
            self.call(worker, "truncate", slot, rng.choice([0, min(length, file.length)]))
            self.call(worker, "write", slot, 0, rng.randbytes(length))
            self.call(worker, "sync", slot)
            self.unlock(file, worker)
        if waits:
            self.log.append("wait for conversions")
            conversions.wait_for([os.path.join(self.roots[1], file.name) for file in files])
        else:
            time.sleep(rng.random())

    def drop_caches(self, rng: random.Random) -> None:
        if os.access("/proc/sys/vm/drop_caches", os.W_OK):
            self.log.append("drop caches")
            with open("/proc/sys/vm/drop_caches", "w") as caches:
                caches.write(rng.choice("123"))

    def handle(self, file: File, worker: int, number: int, flags: int) -> Slot:
        """A handle of a program, which may have been open for long, with other flags."""
        if (worker, number) not in file.handles:
            self.call(worker, "open", (file.number, number), file.name, flags)
            file.handles[worker, number] = flags
        return file.number, number

    def some_handle(self, rng: random.Random, file: File, worker: int) -> Slot:
        """The first handle of a program can always be mapped and written to at any place."""
        number, flags = rng.randrange(HANDLES), rng.choice([0, os.O_APPEND, os.O_DIRECT, os.O_SYNC])
        return self.handle(file, worker, number, os.O_RDWR | (flags if number else 0))

    def use(self, rng: random.Random, file: File, worker: int) -> None:
        """Locks a file or a part of it, and makes some calls. The lock stays until another program needs it."""
        slot, length = self.some_handle(rng, file, worker), file.length
        start, end = 0, FOREVER
        if worker in file.locked and rng.random() < 0.5:
            slot, ranges = file.locked[worker]
            start, end = rng.choice(ranges)
        elif file.kind != "flock" and rng.random() < 0.6 and "ranges" not in self.options.without:
            start = rng.randrange(length + 1)
            end = rng.choice([FOREVER, rng.randrange(start, length + 1)])
            if file.may_be_mapped:
                start, end = start // PAGE * PAGE, end // PAGE * PAGE
        if start < end:
            self.lock(file, worker, slot, start, end)
            for _ in range(rng.randrange(1, 5)):
                self.use_locked(rng, file, worker, slot, start, end)

    def use_anew(self, rng: random.Random, file: File, worker: int) -> None:
        """When all others have closed a file, a program needs no lock."""
        for other in range(PROGRAMS):
            self.leave(file, other)
        slot = self.some_handle(rng, file, worker)
        for _ in range(rng.randrange(1, 5)):
            self.use_locked(rng, file, worker, slot, 0, FOREVER)
        self.leave(file, worker)

    def replace(self, rng: random.Random, file: File, worker: int) -> None:
        """Deletes a file, uses it nevertheless, and creates another one of the same name."""
        slot = self.handle(file, worker, 0, os.O_RDWR)
        self.lock(file, worker, slot, 0, FOREVER)
        self.call(worker, "unlink", file.name)
        self.call(worker, "write", slot, rng.randrange(file.length + 1), b"deleted")
        for other, number in list(file.handles):
            self.lock(file, other, (file.number, number), 0, FOREVER)
            self.call(other, "compare", (file.number, number))
        for other in range(PROGRAMS):
            self.leave(file, other)
        self.call(worker, "make", file.name)
        os.close(file.local)
        file.local = os.open(os.path.join(self.roots[0], file.name), os.O_RDONLY)

    def lose(self, rng: random.Random, full: str) -> None:
        """A write fails after it has returned. Each program must learn of that, also if others have closed the file."""
        path = os.path.join(full, f"{self.directory}.{len(self.log)}")
        programs = rng.sample(range(PROGRAMS), rng.randrange(1, PROGRAMS + 1))
        for program in programs:
            self.call(program, "open_full", path)
        self.call(rng.choice(programs), "write_full")
        for program in programs:
            self.call(rng.randrange(PROGRAMS), "race_open", path, rng.randrange(2))
            self.call(program, "must_fail")
        os.unlink(path)

    def crash(self, rng: random.Random, file: File) -> None:
        """A machine crashes after `fsync`. Others see what it has written when they open the file."""
        for program in range(PROGRAMS):
            self.leave(file, program)
        self.compare_anew(file)
        mount, command = self.options.crash
        self.workers.append(Worker(PROGRAMS, os.path.join(mount, self.directory), self.roots[0]))
        self.call(PROGRAMS, "open", (file.number, 0), file.name, os.O_RDWR)
        offset = rng.choice([0, file.length, rng.randrange(file.length + 1)])
        self.call(PROGRAMS, "write", (file.number, 0), offset, rng.randbytes(rng.choice([1, 5000])))
        self.call(PROGRAMS, "sync", (file.number, 0))
        self.log.append(f"kill {mount}, {command}")
        os.kill(mount_process(mount), signal.SIGKILL)
        subprocess.run(command, shell=True, check=True, stdout=subprocess.DEVNULL)
        self.workers.pop().end()
        self.compare_anew(file)

    def compare_anew(self, file: File) -> None:
        for program in range(PROGRAMS):
            self.call(program, "open", (file.number, 0), file.name, os.O_RDONLY)
            self.call(program, "compare", (file.number, 0))
            self.call(program, "leave", file.number)

    def use_locked(self, rng: random.Random, file: File, worker: int, slot: Slot, start: int, end: int) -> None:
        """Makes a call that reads or writes between `start` and `end`. It depends on the length, or changes it, only if
        no other program has locked anything from `start` on."""
        length, flags, has_end = file.length, file.handles[worker, slot[1]], end == FOREVER
        beyond = rng.choice([0, 0, 0, 1, 100, PAGE, 70_000, rng.choice([0, 0, 70 << 20])])
        offset = rng.randrange(start, min(max(length, start) + beyond, max(start, BYTES_MAX), end - 1) + 1)
        if rng.random() < 0.4:
            offset = max(start, offset // PAGE * PAGE)
        size = min(rng.choice([1, 10, 100, 4096, 5000, 8192, 65_536, 200_000]), end - offset)
        data = rng.randbytes(size) if rng.random() < 0.5 else bytes([rng.randrange(1, 256)]) * size
        calls = {"read": 6, "allocate": 3, "sync": 1, "write": 0 if flags & os.O_APPEND else 8}
        if has_end:
            calls |= {"write_end": 6, "end": 2, "stat": 3, "truncate": 2}
        if has_end and start == 0:
            calls |= {"compare": 2, "cp": 1, "copy": 2}
        if file.may_be_mapped and slot[1] == 0:
            calls |= {"read map": 4, "write map": 8}
        name = rng.choices(list(calls), list(calls.values()))[0]
        if flags & os.O_DIRECT and name in ["read", "write", "write_end"]:
            self.use_direct(rng, name, file, worker, slot, start, end)
        elif name == "read":
            self.call(worker, "read", slot, offset, size)
        elif name == "write":
            self.call(worker, "write", slot, offset, data)
        elif name == "write_end":
            self.call(worker, name, slot, data)
        elif name == "truncate":
            self.call(worker, "truncate", slot, rng.choice([offset, max(start, length - 1), max(start, length // 2)]))
        elif name == "allocate":
            keep = rng.choice([0, FALLOC_FL_KEEP_SIZE]) if has_end else FALLOC_FL_KEEP_SIZE
            mode = rng.choice([keep, keep | FALLOC_FL_ZERO_RANGE, FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE])
            self.call(worker, "allocate", slot, mode, offset, size)
        elif name == "cp":
            option = rng.choice(["--sparse=auto", "--sparse=always", "--reflink=never"])
            self.call(worker, "cp", slot, file.name, option)
        elif name == "copy":
            self.copy(rng, file, worker, slot, offset, size)
        elif name in ["read map", "write map"]:
            self.use_map(rng, file, worker, start, end, data if name == "write map" else size)
        else:
            self.call(worker, name, slot)

    def use_direct(
        self, rng: random.Random, name: str, file: File, worker: int, slot: Slot, start: int, end: int
    ) -> None:
        """Reads or writes whole pages between `start` and `end`."""
        first, last = -(-start // PAGE), min(end, file.length + PAGE) // PAGE
        if first < last:
            page = rng.randrange(first, last)
            pages = min(rng.choice([1, 2, 20]), end // PAGE - page)
            if name == "read":
                self.call(worker, "read_direct", slot, page * PAGE, pages * PAGE)
            else:
                self.call(worker, "write_direct", slot, page * PAGE, bytes([rng.randrange(256)]) * PAGE * pages)

    def use_map(self, rng: random.Random, file: File, worker: int, start: int, end: int, what: bytes | int) -> None:
        """Reads or writes through the mapping of a program, which may have been there for long."""
        if worker not in file.mapped and file.length:
            # Behind its lock, a program may not see yet what others have appended under theirs.
            file.mapped[worker] = min(end, file.length)
            self.call(worker, "map", (file.number, 0), file.mapped[worker])
        end = min(end, file.length, file.mapped.get(worker, 0))
        if start < end:
            offset = rng.randrange(start, end)
            if isinstance(what, bytes):
                self.call(worker, "write_map", file.number, offset, what[: end - offset])
            else:
                self.call(worker, "read_map", file.number, offset, min(what, end - offset))

    def copy(self, rng: random.Random, file: File, worker: int, slot: Slot, offset: int, size: int) -> None:
        target = self.files[rng.randrange(LOG)]
        if target is not file and target.length < BYTES_MAX:
            to = self.handle(target, worker, 0, os.O_RDWR)
            self.lock(target, worker, to, 0, FOREVER)
            at = rng.choice([target.length, rng.randrange(target.length + 1)])
            self.call(worker, "copy", slot, to, offset, at, rng.choice([size, file.length]))

    def use_log(self, rng: random.Random, file: File, worker: int) -> None:
        """Appends some records, perhaps after a truncation, or follows what others have appended. That needs no locks."""
        before = file.length
        if rng.random() < 0.5:
            slot = self.handle(file, worker, 1, os.O_RDWR | os.O_APPEND)
            if rng.random() < 0.3:
                self.call(worker, "truncate", slot, rng.choice([0, before // 2 // RECORD_BYTES * RECORD_BYTES]))
                self.add_length(file, before)
                before = file.length
            self.call(worker, "append", slot, rng.randbytes(RECORD_BYTES) * rng.randrange(1, 300))
            self.add_length(file, before)
        elif "follow" not in self.options.without:
            slot = self.handle(file, worker, 0, os.O_RDWR)
            # If the file had this length before, the program may still see what was there then.
            if file.length not in file.lengths.get(worker, set()):
                self.call(worker, "follow", slot)
                file.lengths[worker] = set()

    def add_length(self, file: File, length: int) -> None:
        for lengths in file.lengths.values():
            lengths.add(length)

    # --- races -------------------------------------------------------------------------------------------------

    def race(self, rng: random.Random) -> None:
        if rng.random() < 0.3:
            return self.race_for_records(rng)
        run, rounds = rng.choices(list(RACES), list(RACES.values()))[0], rng.randrange(1, ROUNDS)
        name = os.path.join(self.directory, f"race{len(self.log)}")
        here, there = (os.path.join(mount, name) for mount in rng.sample(self.options.mounts * 2, 2))
        self.log.append(f"{run.__name__}: {rounds} rounds with {here} and {there}")
        run(Race(rng, rounds, here, there, self.options.s3 and f"{self.options.s3}/{name}"))

    def race_for_records(self, rng: random.Random) -> None:
        """All programs use a file at the same time, and some of them add records. None may be missing."""
        writers, rounds = rng.randrange(2, PROGRAMS), rng.randrange(1, ROUNDS)
        kind, keeps_open = rng.choice(["append", *LOCKS]), rng.random() < 0.5
        write, other = ("race_lock", "race_open") if kind in LOCKS else ("race_append", "race_allocate")
        if other == "race_allocate" and "allocate" in self.options.without:
            other = "race_open"
        name = f"race{len(self.log)}"
        self.call(0, "make", name)
        for number, worker in enumerate(self.workers):
            locks = (kind, keeps_open, "ends" in self.options.without) if kind in LOCKS else ()
            args = (name, rounds, *locks) if number < writers else (name, rounds * 2)
            self.log.append(f"program {number}, at the same time: {write if number < writers else other} {args}")
            worker.begin(write if number < writers else other, *args)
        answers = [answer for worker in self.workers if (answer := worker.outcome())]
        if answers:
            raise Differs(f"{name}: {answers}")
        wanted = {record(writer, number) for writer in range(writers) for number in range(rounds)}
        for mount in self.options.mounts:
            with open(os.path.join(mount, self.directory, name), "rb") as file:
                found = file.read().replace(b"\0", b"").splitlines(keepends=True)
            if sorted(found) != sorted(wanted):
                missing = sorted(wanted - set(found))
                raise Differs(f"{name} on {mount}: {len(missing)} of {len(wanted)} records are missing: {missing[:3]}")


class Test:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options, self.runs, self.log = options, itertools.count(), list[str]()

    def run(self, steps: Iterable[int], races: bool = False) -> tuple[int, str] | None:
        """Takes these steps in a new directory. Returns the first step with a difference, and what differed."""
        run, n = Run(self.options, f"run{next(self.runs)}"), 0
        self.log = run.log
        try:
            run.make_files()
            # So even a short run meets strips.
            if self.options.coded and not races:
                run.have_coded(random.Random(self.options.seed), self.options.coded, waits=True)
            for n in steps:
                rng = random.Random(f"{self.options.seed} {n}")
                run.race(rng) if races else run.step(rng)
        except Differs as e:
            return n, str(e)
        finally:
            run.end()
        return None

    def shrink(self, steps: list[int]) -> list[int]:
        """Removes steps that are not needed for a difference, in ever smaller parts."""
        part, end = len(steps) // 2, time.monotonic() + SHRINKS
        while part:
            at = 0
            while at < len(steps) - 1 and time.monotonic() < end:
                fewer = steps[:at] + steps[min(at + part, len(steps) - 1) :]
                found = self.run(fewer)
                if found:
                    steps = fewer[: fewer.index(found[0]) + 1]
                else:
                    at += part
            part //= 2
        return steps


def until(seconds: float, taken: list[int]) -> Iterator[int]:
    """Numbers of steps until the time is over. Adds them to `taken`."""
    end = time.monotonic() + seconds
    for n in itertools.count(1):
        if time.monotonic() > end:
            return
        taken.append(n)
        yield n


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seed", type=int)
    parser.add_argument("seconds", type=float)
    parser.add_argument("local", metavar="LOCAL")
    parser.add_argument("mounts", metavar="MOUNT", nargs="+")
    parser.add_argument("--without", action="append", default=[], choices=WITHOUT, help="leave out a known fault")
    parser.add_argument("--full", metavar="DIR", help="a directory on one of the mounts, with a quota of 4 MiB")
    parser.add_argument("--s3", metavar="URL", help="the same directory at an S3 gateway, whose key is in the environment")
    parser.add_argument(
        "--crash",
        nargs=2,
        metavar=("MOUNT", "COMMAND"),
        help="another mount, which is killed, and the command that mounts it again",
    )
    parser.add_argument(
        "--coded",
        type=Conversions,
        metavar="CAIRN",
        help="the command `cairn` with its cluster, if an erasure policy codes the files at once",
    )
    args = parser.parse_args()
    test = Test(args)
    steps: list[int] = []
    found = test.run(until(args.seconds * (1 - RACES_SHARE), steps))
    if found:
        print(f"seed {args.seed}: step {found[0]}: {found[1]}; the last steps:", *test.log[-20:], sep="\n", flush=True)
        found = test.run(test.shrink(steps))
        print("\nThe fewest steps that show a difference:", *test.log, found[1] if found else "not always", sep="\n")
        return 1
    races: list[int] = []
    found = test.run(until(args.seconds * RACES_SHARE, races), races=True)
    if found:
        print(f"seed {args.seed}: race {found[0]}: {found[1]}; its calls:", *test.log[-PROGRAMS:], sep="\n")
        return 1
    if args.coded and not args.coded.count:
        print(f"seed {args.seed}: no chunk was coded in {len(steps)} steps")
        return 1
    conversions = f", {args.coded.count} conversions" if args.coded else ""
    print(f"{len(steps)} steps and {len(races)} races{conversions}, seed {args.seed}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
