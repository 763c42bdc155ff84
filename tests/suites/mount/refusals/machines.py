"""Mounts, each with a program that makes system calls on request.

The main process opens no file on a mount: each command that it starts would close that file, and so flush it.
"""

import ctypes
import errno
import multiprocessing
import os
import signal
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import ParamSpec, TypeVar

from harness import Cluster, Violation

P = ParamSpec("P")
T = TypeVar("T")

FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE = 1, 2

libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class Failed:
    """The result of a call that has failed."""

    error: int

    def __repr__(self) -> str:
        return errno.errorcode[self.error]


def serve(requests: Connection) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    while True:
        function, args, keywords = requests.recv()
        try:
            requests.send(function(*args, **keywords))
        except OSError as error:
            requests.send(Failed(error.errno or 0))


class Machine:
    """A mount of the directory `root`, which is a path in the cluster, and its program."""

    def __init__(self, cluster: Cluster, root: str, options: list[str], client: str | None, patience: float) -> None:
        self._cluster, self._options, self._client, self._patience = cluster, options, client, patience
        self.root = root
        self.start()

    def start(self) -> None:
        self.mount = self._cluster.mount("--root", self.root, *self._options, client=self._client)
        self.point = self.mount.point
        self._requests, theirs = multiprocessing.Pipe()
        self._program = multiprocessing.Process(target=serve, args=[theirs], daemon=True)
        self._program.start()
        theirs.close()

    def kill(self) -> None:
        """Ends the mount first, so that the end of the program saves nothing."""
        self.mount.kill()
        self._program.kill()
        self._program.join()

    def reaches(self, path: str) -> bool:
        return f"{path}/".startswith(f"{self.root}/")

    def local(self, path: str) -> str:
        """The path on this machine for one in the cluster."""
        assert self.reaches(path), path
        return f"{self.point}{path.removeprefix(self.root)}"

    def call(self, function: Callable[P, T], *args: P.args, **keywords: P.kwargs) -> T | Failed:
        self._requests.send((function, args, keywords))
        if not self._requests.poll(self._patience):
            raise Violation(f"{function.__name__} hangs", f"it has not returned after {self._patience} s")
        try:
            result: T | Failed = self._requests.recv()
        except EOFError:
            raise Violation(f"{function.__name__} ends its program") from None
        return result


def fallocate(descriptor: int, mode: int, offset: int, length: int) -> None:
    if libc.fallocate(descriptor, mode, ctypes.c_long(offset), ctypes.c_long(length)) != 0:
        raise OSError(ctypes.get_errno(), "fallocate")


def read(descriptor: int, drops_pages: bool) -> bytes:
    """Reads a whole file."""
    if drops_pages:
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    data = b""
    while more := os.pread(descriptor, 1 << 20, len(data)):
        data += more
    return data


def read_path(path: str) -> bytes:
    with open(path, "rb", buffering=0) as file:
        return read(file.fileno(), drops_pages=False)


def create(path: str, length: int) -> None:
    with open(path, "xb") as file:
        file.write(b"x" * length)


def write_until_refused(descriptor: int, most: int) -> int:
    """Writes ever smaller blocks, until a page is refused or `most` bytes are written. Returns their number."""
    written, block = 0, b"x" * (1 << 20)
    while len(block) >= 4096 and written + len(block) <= most:
        try:
            written += os.write(descriptor, block)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            block = block[: len(block) // 4]
    return written


def sync_directory(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_and_remove(path: str) -> None:
    os.mkdir(path)
    os.rmdir(path)
