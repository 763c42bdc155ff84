"""The system calls of `outages.py`. Offsets and lengths count pages, and each page repeats one number."""

import ctypes
import fcntl
import mmap
import os
import struct
from pathlib import Path
from typing import NamedTuple

from programs import libc

PAGE_BYTES = mmap.PAGESIZE
PAGES_MAX = 6
# The number of a page that does not repeat one.
TORN = -1
FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE = 1, 2


class Handle(NamedTuple):
    descriptor: int
    # The address of a mapping for reading, or 0.
    address: int

    def __str__(self) -> str:
        return f"fd {self.descriptor}"


class View(NamedTuple):
    pages: list[int]
    mapped: list[int]
    # The number in the file that accompanies the locked one, or 0 if there is none.
    journal: int


def create(path: str, length: int) -> None:
    Path(path).write_bytes(bytes(length * PAGE_BYTES))


def open_file(path: str, flags: int, maps: bool) -> Handle:
    descriptor = os.open(path, os.O_RDWR | flags)
    if not maps:
        return Handle(descriptor, 0)
    # Python's own mappings end with the file, and hold a second descriptor.
    libc.mmap.restype = ctypes.c_ssize_t
    length, offset = ctypes.c_size_t(PAGES_MAX * PAGE_BYTES), ctypes.c_long(0)
    address = libc.mmap(None, length, mmap.PROT_READ, mmap.MAP_SHARED, descriptor, offset)
    # With --strict, older kernels refuse the mapping.
    return Handle(descriptor, max(address, 0))


def close(handle: Handle) -> None:
    if handle.address:
        libc.munmap(ctypes.c_void_p(handle.address), ctypes.c_size_t(PAGES_MAX * PAGE_BYTES))
    os.close(handle.descriptor)


def lock(handle: Handle, kind: str) -> None:
    getattr(fcntl, kind)(handle.descriptor, fcntl.LOCK_EX)


def unlock(handle: Handle, kind: str) -> None:
    getattr(fcntl, kind)(handle.descriptor, fcntl.LOCK_UN)


def page_of(number: int) -> bytes:
    return struct.pack("<I", number) * (PAGE_BYTES // 4)


def numbers_in(data: bytes) -> list[int]:
    pages = [data[at : at + PAGE_BYTES] for at in range(0, len(data), PAGE_BYTES)]
    return [
        number if page == page_of(number := int.from_bytes(page[:4], "little")) else TORN for page in pages
    ]


def read_mapping(address: int) -> bytes:
    """The kernel copies the pages, and stops where the program itself would get SIGBUS."""
    with open(os.memfd_create("pages"), "rb") as copy:
        libc.write(copy.fileno(), ctypes.c_void_p(address), ctypes.c_size_t(PAGES_MAX * PAGE_BYTES))
        return os.pread(copy.fileno(), PAGES_MAX * PAGE_BYTES, 0)


def look(handle: Handle, journal: str) -> View:
    # The mapping comes first, since other calls could refresh its pages.
    mapped = read_mapping(handle.address) if handle.address else b""
    try:
        number = int(Path(journal).read_text() or TORN)
    except FileNotFoundError:
        number = 0

    data = b""
    while more := os.pread(handle.descriptor, PAGES_MAX * PAGE_BYTES, len(data)):
        data += more
    # This fails if the lock was lost meanwhile, which reads from the kernel's cache need not notice.
    os.fsync(handle.descriptor)
    return View(numbers_in(data), numbers_in(mapped), number)


def write(handle: Handle, pages: range, number: int) -> None:
    data, done = page_of(number) * len(pages), 0
    while done < len(data):
        done += os.pwrite(handle.descriptor, data[done:], pages.start * PAGE_BYTES + done)


def truncate(handle: Handle, length: int) -> None:
    os.ftruncate(handle.descriptor, length * PAGE_BYTES)


def punch(handle: Handle, pages: range) -> None:
    offset, length = ctypes.c_long(pages.start * PAGE_BYTES), ctypes.c_long(len(pages) * PAGE_BYTES)
    if libc.fallocate(handle.descriptor, FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE, offset, length) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
