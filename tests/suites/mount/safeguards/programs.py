"""Processes that make system calls on request.

Only they open files on mounts: locks belong to processes, and each command that a process starts flushes its files.
"""

import ctypes
import errno
import multiprocessing
import os
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import ParamSpec, TypeVar

from harness import PATIENCE, Violation

P = ParamSpec("P")
T = TypeVar("T")

# A call may have to wait for the end of an outage, and then for TCP's next retransmission.
CALL_SECONDS_MAX = PATIENCE + 60

libc = ctypes.CDLL(None, use_errno=True)


class Failed(Violation):
    """A call has returned an error. Callers catch those that their model allows."""

    def __init__(self, name: str, error: OSError) -> None:
        super().__init__(f"{name} fails with {errno.errorcode[error.errno or 0]}", str(error))
        self.errno = error.errno


def serve(requests: Connection, directory: Path) -> None:
    os.chdir(directory)
    os.setgroups([])
    os.umask(0)
    while True:
        function, args, keywords = requests.recv()
        try:
            requests.send(function(*args, **keywords))
        except OSError as error:
            requests.send(error)


class Program:
    """Its paths are relative to `directory`. Make programs before any thread, since this forks."""

    def __init__(self, directory: Path, note: Callable[[str], None]) -> None:
        self._note, self._hangs = note, False
        self._requests, theirs = multiprocessing.Pipe()
        fork = multiprocessing.get_context("fork")
        self._process = fork.Process(target=serve, args=(theirs, directory), daemon=True)
        self._process.start()
        theirs.close()

    def call(self, function: Callable[P, T], *args: P.args, **keywords: P.kwargs) -> T:
        name = function.__name__
        text = f"{name}({', '.join(map(str, args)):.200})".replace("\n", "")
        began = time.monotonic()
        self._requests.send((function, args, keywords))
        if self._hangs or not self._requests.poll(CALL_SECONDS_MAX):
            self._hangs = True
            raise Violation(f"{name} hangs", f"{text} has not returned after {CALL_SECONDS_MAX} s")

        result: T | OSError = self._requests.recv()
        outcome = "" if result is None else f" = {result}"
        self._note(f"{text}{outcome:.300} in {time.monotonic() - began:.2f} s")
        if isinstance(result, OSError):
            raise Failed(name, result)
        return result

    def kill(self) -> None:
        self._process.kill()
        self._process.join()
        self._requests.close()


def sync(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def store(path: str, text: str, mode: str = "w") -> None:
    with open(path, mode) as file:
        file.write(text)
