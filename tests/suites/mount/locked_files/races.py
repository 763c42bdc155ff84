#!/usr/bin/env python3
"""Races between programs on two mounts. `run.py` makes one call at a time, and asks for attributes before it relies on
a length. These programs do neither, so they check what must hold at every moment. `run.py` runs them, too.

usage: races.py RACE SEED ROUNDS HERE THERE      HERE and THERE name one directory on two mounts
"""

import ctypes
import fcntl
import mmap
import multiprocessing
import os
import platform
import random
import struct
import subprocess
import sys
import threading
import time
import urllib.parse
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from multiprocessing.synchronize import Event
from pathlib import Path
from xml.etree import ElementTree

sys.path.append(str(Path(__file__).resolve().parents[3]))

from calls import PAGE, Differs, libc
from harness import TimedOut, until

# Seconds after which something that must happen has not.
PATIENCE = 120

libc.mmap.restype = ctypes.c_void_p
libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]


@dataclass
class Race:
    rng: random.Random
    rounds: int
    # The path of a file that does not exist yet, on each of the mounts.
    here: str
    there: str
    # Its address at an S3 gateway, as `ENDPOINT/BUCKET/KEY`.
    url: str | None = None


@contextmanager
def opened(path: str, flags: int) -> Iterator[int]:
    fd = os.open(path, flags, 0o644)
    try:
        yield fd
    finally:
        os.close(fd)


@contextmanager
def mapped(fd: int, length: int) -> Iterator[memoryview]:
    """Unlike the module `mmap`, this neither duplicates the descriptor nor asks for attributes."""
    address = libc.mmap(None, length, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, 0)
    try:
        yield memoryview((ctypes.c_ubyte * length).from_address(address)).cast("B")
    finally:
        libc.munmap(ctypes.c_void_p(address), length)


def content(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def expect(found: object, wanted: object, what: str) -> None:
    if found != wanted:
        raise Differs(f"{what}: found {found!r:.100}, should be {wanted!r:.100}")


def wait_until(condition: Callable[[], bool], what: str) -> None:
    try:
        until(what, condition, PATIENCE, every=0.01)
    except TimedOut:
        raise Differs(f"after {PATIENCE} s, {what}") from None


def repeat(call: Callable[[], object], is_over: Event) -> None:
    while not is_over.is_set():
        call()
        time.sleep(0.002)


@contextmanager
def beside(*calls: Callable[[], object]) -> Iterator[None]:
    """Makes each call again and again, in a process of its own."""
    context = multiprocessing.get_context("fork")
    is_over = context.Event()
    processes = [context.Process(target=repeat, args=[call, is_over]) for call in calls]
    for process in processes:
        process.start()
    try:
        yield
    finally:
        is_over.set()
        for process in processes:
            process.join()
    expect([process.exitcode for process in processes], [0] * len(calls), "the status of the other programs")


def write_and_sync(fd: int, data: bytes) -> None:
    os.write(fd, data)
    os.fsync(fd)


def lock_and_unlock(path: str) -> None:
    with opened(path, os.O_RDWR) as fd:
        fcntl.lockf(fd, fcntl.LOCK_EX, 1, 0)


def looks(path: str) -> list[Callable[[], object]]:
    """Ways to make a mount learn the length of a file."""
    return [
        lambda: os.stat(path),
        lambda: os.close(os.open(path, os.O_RDONLY)),
        lambda: [entry.stat() for entry in os.scandir(os.path.dirname(path)) if entry.path == path],
        lambda: lock_and_unlock(path),
    ]


def open_after_stat(race: Race) -> None:
    """A program finds the end of what was closed or synced, although its machine has just seen an earlier length."""
    rng = race.rng
    for number in range(race.rounds):
        here, there, closes = f"{race.here}.{number}", f"{race.there}.{number}", rng.random() < 0.5
        first = os.open(there, os.O_WRONLY | os.O_CREAT)
        rng.choice(looks(here))()
        os.write(first, b"first\n")
        os.close(first) if closes else os.fsync(first)
        with opened(here, rng.choice([os.O_RDWR, os.O_WRONLY])) as second:
            expect(os.lseek(second, 0, os.SEEK_END), 6, f"the end of {here}")
            os.write(second, b"second\n")
        if not closes:
            os.close(first)
        expect(content(there), b"first\nsecond\n", there)


def follow(race: Race) -> None:
    """A file never contains a zero, so no follower may read one, wherever the writer is."""
    rng = race.rng
    writer, size = rng.choice([race.here, race.there]), rng.choice([50, 5000])
    flags, sends = rng.choice([os.O_WRONLY | os.O_APPEND, os.O_WRONLY, os.O_RDWR]), rng.random() < 0.3
    os.mknod(race.here)
    out, into = os.pipe()
    with (
        opened(race.here, rng.choice([os.O_RDONLY, os.O_RDWR])) as fd,
        opened(writer, flags) as log,
        beside(lambda: write_and_sync(log, b"x" * size), *rng.sample(looks(race.here), 2)),
    ):
        offset, end = 0, time.monotonic() + PATIENCE
        while offset < race.rounds * size:
            if sends:
                data = os.read(out, sent) if (sent := os.sendfile(into, fd, offset, 1 << 15)) else b""
            else:
                data = os.pread(fd, 1 << 16, offset)
            expect(data.count(0), 0, f"zeros from {offset} on")
            expect(time.monotonic() < end, True, f"more data at {offset}")
            offset += len(data)
    os.close(out)
    os.close(into)


def map_beside_attributes(race: Race) -> None:
    """Locks, looks and changes of attributes leave what a program writes through a mapping."""
    rng, length, value = race.rng, race.rng.choice([100, PAGE, PAGE + 1]), 0
    with opened(race.here, os.O_RDWR | os.O_CREAT) as fd:
        os.write(fd, bytes(length))
        os.fsync(fd)
        changes = [lambda: os.chmod(race.here, 0o640), lambda: os.utime(race.there)]
        others = [rng.choice(changes), rng.choice(looks(race.here)), *(looks(path)[-1] for path in [race.here, race.there])]
        with mapped(fd, length) as memory, beside(*others):
            for number in range(race.rounds * 10):
                memory[-1] = value = number % 250 + 1
                time.sleep(0.0005)
                expect(memory[-1], value, "the last byte")
    expect(content(race.there)[-1], value, "the last byte on the other machine")


def map_beside_writes(race: Race) -> None:
    """A page that one program changes through a mapping keeps what another one writes to its other bytes."""
    length, direct = race.rng.choice([200, PAGE + 200, (2 << 20) + 200]), race.rng.choice([0, os.O_DIRECT])
    with opened(race.here, os.O_WRONLY | os.O_CREAT) as fd:
        os.write(fd, bytes(length))
    with (
        opened(race.here, os.O_RDWR) as fd,
        mapped(fd, length) as memory,
        opened(race.here, os.O_WRONLY | direct) as writer,
        beside(lambda: memory.__setitem__(-1, 7)),
    ):
        for number in range(race.rounds // 2 + 1):
            data = bytes([number + 1]) * (length - 100)
            os.pwrite(writer, data, 0)
            os.fsync(writer)
            expect(content(race.there)[len(data) - 100 : len(data)], data[-100:], f"the end of write {number}")


def map_beside_many_writes(race: Race) -> None:
    """The same for more direct writers at a time than the kernel has background requests, each with a file of its own."""
    length, names = 1000, [f".{number}" for number in range(80)]
    paths = [race.here + name for name in names]

    @cache
    def memory_of(path: str) -> mmap.mmap:
        return mmap.mmap(os.open(path, os.O_RDWR), length)

    def change(path: str) -> None:
        memory_of(path)[-1] = 7

    def write(path: str) -> None:
        with opened(path, os.O_WRONLY | os.O_DIRECT) as writer:
            for offset in range(race.rounds):
                os.pwrite(writer, b"x", offset)

    for path in paths:
        with opened(path, os.O_WRONLY | os.O_CREAT) as fd:
            os.write(fd, bytes(length))
    with beside(*(partial(change, path) for path in paths)), ThreadPoolExecutor(len(paths)) as writers:
        list(writers.map(write, paths))
    for name in names:
        expect(content(race.there + name)[: race.rounds], b"x" * race.rounds, race.there + name)


def map_beside_holes(race: Race) -> None:
    """A page that is written back while `fallocate` fills its other bytes with zeros does not bring their data back."""
    punch_hole, zero_range, write_and_wait, length = 3, 16, 7, 4 << 20
    start, end = ctypes.c_long(100), ctypes.c_long(length)

    def change(fd: int, memory: memoryview) -> None:
        # Unlike `msync`, this does not wait for `fallocate`, and neither does the kernel's own write-back.
        memory[0] = 7
        libc.sync_file_range(fd, ctypes.c_long(0), ctypes.c_long(PAGE), write_and_wait)

    with opened(race.here, os.O_RDWR | os.O_CREAT) as fd:
        os.write(fd, bytes(PAGE))
        with mapped(fd, PAGE) as memory, beside(lambda: change(fd, memory)):
            for number in range(race.rounds // 4 + 1):
                os.pwrite(fd, b"x" * length, start.value)
                expect(libc.fallocate(fd, race.rng.choice([punch_hole, zero_range]), start, end), 0, "fallocate")
                os.fsync(fd)
                expect(content(race.there).count(b"x"), 0, f"old bytes in round {number}")


def map_beside_copies(race: Race) -> None:
    """A copy to the end of a file leaves what a program has changed in the last page through a mapping."""
    length = 2 << 20

    def count(memory: memoryview, counted: mmap.mmap) -> None:
        memory[0], counted[0] = (memory[0] + 1) % 256, (counted[0] + 1) % 256

    with opened(race.here, os.O_RDWR | os.O_CREAT) as source:
        write_and_sync(source, b"x" * length)
        for number in range(race.rounds // 2 + 1):
            counted = mmap.mmap(-1, 1)
            with opened(f"{race.here}.{number}", os.O_RDWR | os.O_CREAT) as fd:
                write_and_sync(fd, bytes(100))
                with mapped(fd, 100) as memory, beside(partial(count, memory, counted)):
                    # In the other rounds, the page may be read only during the copy.
                    if number % 2:
                        wait_until(partial(any, memory), "nothing is counted")
                    os.copy_file_range(source, fd, length, 0, 100)
            expect(content(f"{race.there}.{number}")[0], counted[0], f"the count in round {number}")


def asynchronous_writes(race: Race) -> None:
    """More asynchronous writes than the kernel sends at a time end, while another program changes their page."""
    setup, destroy, submit, wait = {"x86_64": (206, 207, 209, 208)}.get(platform.machine(), (0, 1, 2, 4))
    count, page, queue = ctypes.c_long(128), mmap.mmap(-1, PAGE), ctypes.c_ulong()
    address, length = ctypes.addressof(ctypes.c_char.from_buffer(page)), 1 << 20
    with opened(race.here, os.O_WRONLY | os.O_CREAT) as fd:
        os.write(fd, bytes(length))
    with (
        opened(race.here, os.O_RDWR) as fd,
        mapped(fd, length) as memory,
        opened(race.here, os.O_RDWR | os.O_DIRECT) as writer,
        beside(lambda: memory.__setitem__(PAGE - 1, 1)),
    ):
        # Each is a `struct iocb` with IOCB_CMD_PWRITE.
        write = struct.pack("16xHxxIQQq16x", 1, writer, address, PAGE, 0)
        writes = [ctypes.create_string_buffer(write) for _ in range(count.value)]
        pointers = (ctypes.c_void_p * len(writes))(*map(ctypes.addressof, writes))
        events, patience = ctypes.create_string_buffer(32 * len(writes)), (ctypes.c_long * 2)(PATIENCE, 0)
        expect(libc.syscall(setup, count, ctypes.byref(queue)), 0, "io_setup")
        for _ in range(race.rounds // 2 + 1):
            expect(libc.syscall(submit, queue, count, pointers), len(writes), "submitted writes")
            expect(libc.syscall(wait, queue, count, count, events, patience), len(writes), "ended writes")
            expect({event[2] for event in struct.iter_unpack("QQqq", events.raw)}, {PAGE}, "their results")
        libc.syscall(destroy, queue)


def set_mode_late(race: Race) -> None:
    """The creator of a file sets its mode after the mount has sent the data by itself."""
    with opened(race.here, os.O_RDWR | os.O_CREAT) as fd:
        os.write(fd, b"-" * PAGE * 4)
        with mapped(fd, PAGE * 4) as memory:
            wait_until(lambda: os.stat(race.there).st_size == len(memory), "the data is not sent")
            # The mount forgets that it has written when it has told the masters, up to two seconds later.
            for number in range(25):
                memory[:] = bytes([number + 1]) * len(memory)
                time.sleep(0.1)
            os.fchmod(fd, 0o755)
            wanted = bytes([25]) * len(memory)
            expect(bytes(memory), wanted, "the mapping")
    expect(content(race.there), wanted, race.there)


def open_together(race: Race) -> None:
    """Each of several programs that open a file at the same time sees what was synced before."""
    length, readers, found = race.rng.choice([100, 4 << 20]), 3, list[bytes]()
    start = threading.Barrier(readers)

    def read() -> None:
        start.wait()
        with opened(race.here, os.O_RDONLY) as fd:
            found.append(os.pread(fd, 1, length - 1))

    with opened(race.there, os.O_RDWR | os.O_CREAT) as fd:
        os.write(fd, bytes(length))
        for number in range(race.rounds):
            if number == race.rounds // 2:
                # This seals the last chunk, which the writer takes for open.
                os.fsync(fd)
                os.truncate(race.here, length + 1)
            content(race.here)
            value = bytes([number % 250 + 1])
            os.pwrite(fd, value, length - 1)
            os.fsync(fd)
            threads = [threading.Thread(target=read) for _ in range(readers)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            expect(found[-readers:], [value] * readers, f"the last byte in round {number}")


def s3(url: str, *options: str) -> tuple[int, str, bytes]:
    """The status, the ETag and the body of an answer. The S3 key comes from the environment."""
    user = f'user = "{os.environ["AWS_ACCESS_KEY_ID"]}:{os.environ["AWS_SECRET_ACCESS_KEY"]}"'
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--config", "-"]
    command = ["curl", "-sS", "--noproxy", "*", "-w", "%{stderr}%{http_code} %header{etag}", *signed, *options, url]
    done = subprocess.run(command, input=user.encode(), capture_output=True, check=True)
    status, etag = done.stderr.decode().split(" ")
    return int(status), etag, done.stdout


def listed(url: str) -> tuple[int, str]:
    """The size and the ETag of an object in a listing."""
    scheme, _, host, bucket, key = url.split("/", 4)
    page = ElementTree.fromstring(s3(f"{scheme}//{host}/{bucket}?prefix={urllib.parse.quote(key, safe='')}")[2])
    return int(page.findtext("{*}Contents/{*}Size", "-1")), page.findtext("{*}Contents/{*}ETag", "")


def s3_beside(race: Race) -> None:
    """Gets, listings and conditions agree with what mounts have closed, and other bytes have another ETag."""
    if race.url is None:
        return
    rng, data, etags = race.rng, b"", dict[str, bytes]()
    for number in range(race.rounds // 4 + 2):
        path, more = rng.choice([race.here, race.there]), b"%05d" % number
        how = rng.choice(["replace", "append", "overwrite", "put"]) if data else "replace"
        if how == "put":
            status = s3(race.url, "-X", "PUT", "-H", f"If-Match: {listed(race.url)[1]}", "--data-binary", more.decode())[0]
            expect(status, 200, "a put with the listed ETag")
        else:
            flags = {"replace": os.O_CREAT | os.O_TRUNC, "append": os.O_APPEND, "overwrite": 0}[how]
            with opened(path, os.O_WRONLY | flags) as fd:
                os.write(fd, more)
        data = {"append": data + more, "overwrite": more + data[len(more) :]}.get(how, more)
        size, etag = listed(race.url)
        expect((size, s3(race.url)), (len(data), (200, etag, data)), f"the listing and a get after {how}")
        expect(etags.setdefault(etag, data), data, f"the bytes of {etag} after {how}")
        expect(content(path), data, f"{path} after {how}")


# How often each race is chosen. One depends on a time limit of the mount, and runs only by its name.
RACES = {
    open_after_stat: 10,
    follow: 20,
    map_beside_attributes: 10,
    map_beside_writes: 5,
    map_beside_many_writes: 0,
    map_beside_holes: 3,
    map_beside_copies: 3,
    asynchronous_writes: 2,
    set_mode_late: 1,
    open_together: 10,
    s3_beside: 10,
}


def main() -> int:
    if len(sys.argv) != 6:
        sys.exit(__doc__)
    name, seed, rounds, here, there = sys.argv[1:]
    file = f"{name}.{seed}"
    try:
        race = Race(random.Random(seed), int(rounds), os.path.join(here, file), os.path.join(there, file))
        {run.__name__: run for run in RACES}[name](race)
    except Differs as e:
        print(f"{name}, seed {seed}: {e}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
