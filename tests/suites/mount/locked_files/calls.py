"""System calls of `run.py`. A program makes each of them on a mount and on a local file, and compares the results."""

import ctypes
import errno
import fcntl
import mmap
import os
import struct
import subprocess
from collections.abc import Callable, Iterator
from typing import TypeVar

from harness import TimedOut, until

MOUNT, LOCAL = 0, 1
PAGE = mmap.PAGESIZE
# Lock ranges up to here go on for ever.
FOREVER = 1 << 62
F_OFD_SETLKW = 38
FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, FALLOC_FL_ZERO_RANGE = 1, 2, 16
# Seconds after which a program must see the length that another machine has given a file.
BELIEVED = 5.0
RECORD_BYTES = 16
# The handle of a file in a directory without space.
FULL = (-1, 0)

libc = ctypes.CDLL(None, use_errno=True)

T = TypeVar("T")
# A file and the number of one of its handles.
Slot = tuple[int, int]


class Differs(Exception):
    pass


def fallocate(fd: int, mode: int, offset: int, length: int) -> None:
    if libc.fallocate(fd, mode, ctypes.c_long(offset), ctypes.c_long(length)) != 0:
        raise OSError(ctypes.get_errno(), "fallocate")


def extents(fd: int) -> Iterator[tuple[int, int]]:
    """The parts of a file that are no holes, as programs that copy sparse files find them."""
    end = 0
    while True:
        try:
            start = os.lseek(fd, end, os.SEEK_DATA)
        except OSError as e:
            if e.errno == errno.ENXIO:
                return
            raise
        end = os.lseek(fd, start, os.SEEK_HOLE)
        yield start, end


def first_difference(found: bytes, wanted: bytes, start: int) -> str | None:
    if found == wanted:
        return None
    at = next((n for n, (one, other) in enumerate(zip(found, wanted, strict=False)) if one != other), None)
    if at is None:
        return f"found {len(found)} bytes from {start} on, should be {len(wanted)}"
    return f"byte {start + at}: found {found[at : at + 8]!r}, should be {wanted[at : at + 8]!r}"


def record(program: int, number: int) -> bytes:
    return b"%03d %011d\n" % (program, number)


class Program:
    """Runs in a process of its own. Methods whose names begin with `race` do not compare anything."""

    def __init__(self, number: int, mount: str, local: str) -> None:
        self.number, self.directories = number, (mount, local)
        self.open_files: dict[Slot, tuple[int, int]] = {}
        self.maps: dict[int, tuple[mmap.mmap, mmap.mmap]] = {}

    def both(self, call: Callable[[int], T]) -> None:
        """Makes a call in both places. Results and errors must be the same."""

        def outcome(side: int) -> T | str:
            try:
                return call(side)
            except OSError as e:
                return errno.errorcode[e.errno or 0]

        found, wanted = outcome(MOUNT), outcome(LOCAL)
        if isinstance(found, bytes) and isinstance(wanted, bytes):
            difference = first_difference(found, wanted, 0)
            if difference:
                raise Differs(difference)
        elif found != wanted:
            raise Differs(f"found {found!r:.300}, should be {wanted!r:.300}")

    def path(self, side: int, name: str) -> str:
        return os.path.join(self.directories[side], name)

    # --- files -------------------------------------------------------------------------------------------------

    def open(self, slot: Slot, name: str, flags: int) -> None:
        # The local file system may want other sizes and offsets with O_DIRECT.
        fds = [
            os.open(self.path(side, name), flags if side == MOUNT else flags & ~os.O_DIRECT) for side in (MOUNT, LOCAL)
        ]
        self.open_files[slot] = fds[0], fds[1]

    def close(self, slot: Slot) -> None:
        fds = self.open_files.pop(slot)
        self.both(lambda side: os.close(fds[side]))

    def leave(self, file: int) -> None:
        """Closes everything that belongs to a file."""
        for mapped in self.maps.pop(file, ()):
            mapped.close()
        for slot in [slot for slot in self.open_files if slot[0] == file]:
            self.close(slot)

    def lock(self, slot: Slot, kind: str, start: int, end: int) -> None:
        """Locks or, with `end` 0, unlocks on the mount. Local files need no lock, since one program runs at a time."""
        fd = self.open_files[slot][MOUNT]
        if kind == "flock":
            return fcntl.flock(fd, fcntl.LOCK_EX if end else fcntl.LOCK_UN)
        how, length = (fcntl.F_WRLCK, end - start if end < FOREVER else 0) if end else (fcntl.F_UNLCK, 0)
        wanted = struct.pack("hhqqi4x", how, os.SEEK_SET, start, length, 0)
        fcntl.fcntl(fd, fcntl.F_SETLKW if kind == "fcntl" else F_OFD_SETLKW, wanted)

    def read(self, slot: Slot, offset: int, length: int) -> None:
        self.both(lambda side: os.pread(self.open_files[slot][side], length, offset))

    def read_direct(self, slot: Slot, offset: int, length: int) -> None:
        """Reads whole pages into memory that begins with a page, as O_DIRECT wants it."""
        page, pages = offset // PAGE * PAGE, (length + PAGE - 1) // PAGE * PAGE

        def call(side: int) -> bytes:
            with mmap.mmap(-1, pages) as memory:
                return memory[: os.preadv(self.open_files[slot][side], [memory], page)]

        self.both(call)

    def write(self, slot: Slot, offset: int, data: bytes) -> None:
        self.both(lambda side: os.pwrite(self.open_files[slot][side], data, offset))

    def write_direct(self, slot: Slot, offset: int, data: bytes) -> None:
        def call(side: int) -> int:
            with mmap.mmap(-1, len(data)) as memory:
                memory[:] = data
                return os.pwritev(self.open_files[slot][side], [memory], offset)

        self.both(call)

    def append(self, slot: Slot, data: bytes) -> None:
        """Writes to a file that was opened with O_APPEND."""
        self.both(lambda side: os.write(self.open_files[slot][side], data))

    def write_end(self, slot: Slot, data: bytes) -> None:
        """Looks for the end, and writes there."""

        def call(side: int) -> tuple[int, int]:
            fd = self.open_files[slot][side]
            return os.lseek(fd, 0, os.SEEK_END), os.write(fd, data)

        self.both(call)

    def end(self, slot: Slot) -> None:
        self.both(lambda side: os.lseek(self.open_files[slot][side], 0, os.SEEK_END))

    def stat(self, slot: Slot) -> None:
        self.both(lambda side: os.fstat(self.open_files[slot][side]).st_size)

    def truncate(self, slot: Slot, length: int) -> None:
        self.both(lambda side: os.ftruncate(self.open_files[slot][side], length))

    def allocate(self, slot: Slot, mode: int, offset: int, length: int) -> None:
        self.both(lambda side: fallocate(self.open_files[slot][side], mode, offset, length))

    def sync(self, slot: Slot) -> None:
        self.both(lambda side: os.fsync(self.open_files[slot][side]))

    def copy(self, source: Slot, target: Slot, offset: int, to: int, length: int) -> None:
        def call(side: int) -> int:
            # Otherwise the copy may end where the file ended a second ago (docs/consistency.md).
            os.fstat(self.open_files[source][side])
            copied = 0
            while copied < length:
                more = os.copy_file_range(
                    self.open_files[source][side],
                    self.open_files[target][side],
                    length - copied,
                    offset + copied,
                    to + copied,
                )
                if more == 0:
                    break
                copied += more
            return copied

        self.both(call)

    # --- mappings ----------------------------------------------------------------------------------------------

    def map(self, slot: Slot, length: int) -> None:
        maps = [mmap.mmap(self.open_files[slot][side], length) for side in (MOUNT, LOCAL)]
        self.maps[slot[0]] = maps[0], maps[1]

    def read_map(self, file: int, offset: int, length: int) -> None:
        # Otherwise a mapping may end where the file ended before another machine extended it (docs/consistency.md).
        os.fstat(self.open_files[file, 0][MOUNT])
        self.both(lambda side: self.maps[file][side][offset : offset + length])

    def write_map(self, file: int, offset: int, data: bytes) -> None:
        os.fstat(self.open_files[file, 0][MOUNT])
        for mapped in self.maps[file]:
            mapped[offset : offset + len(data)] = data

    def sync_map(self, file: int) -> None:
        self.both(lambda side: self.maps[file][side].flush())

    # --- whole files -------------------------------------------------------------------------------------------

    def same(self, found: int, wanted: int) -> None:
        """Compares the parts with data of both files. What one of them calls a hole must be zeros in the other."""
        lengths = [os.fstat(fd).st_size for fd in (found, wanted)]
        if lengths[0] != lengths[1]:
            raise Differs(f"found {lengths[0]} bytes, should be {lengths[1]}")
        parts = list(extents(found))
        for start, end in parts + list(extents(wanted)):
            for at in range(start, end, 1 << 20):
                length = min(end - at, 1 << 20)
                seen = bytearray(length)
                for first, last in parts:
                    first, last = max(first, at), min(last, at + length)
                    if first < last:
                        seen[first - at : last - at] = os.pread(found, last - first, first)
                difference = first_difference(bytes(seen), os.pread(wanted, length, at), at)
                if difference:
                    raise Differs(difference)

    def compare(self, slot: Slot) -> None:
        """Reads a file as programs that leave out holes do."""
        self.same(*self.open_files[slot])

    def cp(self, slot: Slot, name: str, option: str) -> None:
        copy = self.path(MOUNT, f"{name}.copy")
        subprocess.run(["cp", option, self.path(MOUNT, name), copy], check=True)
        fd = os.open(copy, os.O_RDONLY)
        try:
            self.same(fd, self.open_files[slot][LOCAL])
        finally:
            os.close(fd)
            os.unlink(copy)

    def follow(self, slot: Slot) -> None:
        """Looks at a file that others have changed, without a lock: what was there before must not appear under the new
        length."""
        found, wanted = self.open_files[slot]
        length = os.fstat(wanted).st_size
        try:
            until("the new length", lambda: os.fstat(found).st_size == length, BELIEVED, every=0.02)
        except TimedOut:
            raise Differs(f"after {BELIEVED} s the length is {os.fstat(found).st_size}, should be {length}") from None
        self.read(slot, 0, length)

    # --- names -------------------------------------------------------------------------------------------------

    def make(self, name: str) -> None:
        self.both(lambda side: os.close(os.open(self.path(side, name), os.O_CREAT | os.O_EXCL | os.O_RDWR)))

    def unlink(self, name: str) -> None:
        self.both(lambda side: os.unlink(self.path(side, name)))

    def rename(self, name: str, to: str) -> None:
        self.both(lambda side: os.rename(self.path(side, name), self.path(side, to)))

    def list(self) -> None:
        self.both(lambda side: sorted(os.listdir(self.directories[side])))

    # --- errors ------------------------------------------------------------------------------------------------

    def open_full(self, path: str) -> None:
        self.open_files[FULL] = os.open(path, os.O_RDWR | os.O_CREAT), -1

    def write_full(self) -> None:
        """Writes what will need more space than there is. The call may return before that is known."""
        fd = self.open_files[FULL][MOUNT]
        os.write(fd, b"short")
        os.fsync(fd)
        try:
            os.pwrite(fd, b"lost", 1 << 30)
        except OSError as e:
            raise Differs("has returned the error at once") from e

    def must_fail(self) -> None:
        """`fsync` returns the error once to each program that has the file open, whatever others have done since."""
        fd = self.open_files.pop(FULL)[MOUNT]
        try:
            os.fsync(fd)
        except OSError as e:
            if e.errno not in [errno.EDQUOT, errno.ENOSPC]:
                raise
            os.fsync(fd)
            return
        finally:
            os.close(fd)
        raise Differs("no error, but the data is lost")

    # --- races: all programs at the same time ------------------------------------------------------------------

    def race_append(self, name: str, records: int) -> None:
        fd = os.open(self.path(MOUNT, name), os.O_WRONLY | os.O_APPEND)
        for number in range(records):
            os.write(fd, record(self.number, number))
        os.close(fd)

    def race_allocate(self, name: str, rounds: int) -> None:
        """Makes sure that there is space, which must never shorten a file."""
        fd = os.open(self.path(MOUNT, name), os.O_RDWR)
        for _ in range(rounds):
            os.posix_fallocate(fd, 0, os.fstat(fd).st_size + RECORD_BYTES)
        os.close(fd)

    def race_lock(self, name: str, records: int, kind: str, keeps_open: bool, asks: bool) -> None:
        slot = (0, 0)
        for number in range(records):
            if slot not in self.open_files:
                self.open_files[slot] = os.open(self.path(MOUNT, name), os.O_RDWR), -1
            self.lock(slot, kind, 0, FOREVER)
            fd = self.open_files[slot][MOUNT]
            if asks:
                os.fstat(fd)
            os.lseek(fd, 0, os.SEEK_END)
            os.write(fd, record(self.number, number))
            self.lock(slot, kind, 0, 0)
            if not keeps_open or number == records - 1:
                os.close(self.open_files.pop(slot)[MOUNT])

    def race_open(self, name: str, rounds: int) -> None:
        for _ in range(rounds):
            os.close(os.open(self.path(MOUNT, name), os.O_RDONLY))
