"""One case of the part `kills`, which runs alike on a mount and on a local disk.

A parent opens and maps the file `f`. Its first child, the victim, makes some calls, and gets a signal. When that one
has ended, the second child, the heir, makes its calls. All data comes in sectors that repeat one byte.
"""

import ctypes
import errno
import fcntl
import functools
import mmap
import multiprocessing
import os
import signal
import stat
import struct
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from programs import libc

SECTOR = 512
PAGE = 8 * SECTOR
MAPPED = 8 * PAGE
PUNCH_HOLE, KEEP_SIZE = 2, 1


@dataclass(frozen=True)
class Step:
    name: str
    offset: int
    length: int
    mark: bytes

    def __repr__(self) -> str:
        return f"{self.name}({self.offset // SECTOR}+{self.length // SECTOR} {self.mark.decode()})"


LOCK = Step("lock", 0, 0, b"-")


@dataclass(frozen=True)
class Case:
    name: str
    size: int
    # Whether each child locks `f` before its steps.
    locks: bool
    # Whether the victim uses its parent's descriptor, as the heir does.
    inherits: bool
    victim: tuple[Step, ...]
    # The victim handles SIGALRM, which comes every millisecond.
    how: signal.Signals
    delay: float
    heir: tuple[Step, ...]


def call(name: str, *args: object) -> str:
    """Python's own functions would repeat a call after EINTR."""
    passed = [ctypes.c_long(arg) if isinstance(arg, int) else arg for arg in args]
    return "ok" if getattr(libc, name)(*passed) >= 0 else errno.errorcode[ctypes.get_errno()]


def sectors(data: bytes) -> str:
    """One character for each sector."""
    first, last = data[::SECTOR], data[SECTOR - 1 :: SECTOR]
    return first.replace(b"\0", b".").decode() if first == last else "torn"


def lock(file: int, command: int, kind: int = fcntl.F_WRLCK) -> str:
    return call("fcntl", file, command, ctypes.create_string_buffer(struct.pack("hhqqi", kind, 0, 0, 0, 0), 32))


def opened(name: bytes, flags: int, then: Callable[[int], str] = lambda _: "ok") -> str:
    file = libc.open(name, flags, 0o644)
    if file < 0:
        return errno.errorcode[ctypes.get_errno()]
    results = [then(file), call("close", file)]
    return next((result for result in results if result != "ok"), "ok")


def steps_of(inherited: int | None, is_prepared: bool) -> dict[str, Callable[[Step], str]]:
    """The calls that a child can make. Unless it `is_prepared`, it opens further descriptors when it needs them."""
    file = os.open("f", os.O_RDWR) if inherited is None else inherited

    @functools.cache
    def with_flag(flag: int) -> int:
        # By way of `/proc`, since the name may be gone.
        return os.open(f"/proc/self/fd/{file}", os.O_WRONLY | flag)

    if is_prepared:
        for flag in os.O_DSYNC, os.O_DIRECT, os.O_APPEND:
            with_flag(flag)

    def write(to: int, step: Step) -> str:
        return call("pwrite", to, step.mark * step.length, step.length, step.offset)

    def write_directly(step: Step) -> str:
        page = mmap.mmap(-1, PAGE)
        page.write(step.mark * PAGE)
        aligned = (ctypes.c_char * PAGE).from_buffer(page)
        return call("pwrite", with_flag(os.O_DIRECT), aligned, PAGE, step.offset // PAGE * PAGE)

    def save(to: int, step: Step) -> str:
        return written if (written := write(to, step)) != "ok" else call("fsync", to)

    def copy(source: int, step: Step) -> str:
        return call("copy_file_range", source, None, file, ctypes.pointer(ctypes.c_long(step.offset)), SECTOR, 0)

    return {
        "write": lambda step: write(file, step),
        "write_synced": lambda step: write(with_flag(os.O_DSYNC), step),
        "write_direct": write_directly,
        "append": lambda step: write(with_flag(os.O_APPEND), step),
        "ftruncate": lambda step: call("ftruncate", file, step.offset),
        "extend": lambda step: call("ftruncate", file, 2 * MAPPED + step.offset),
        "truncate": lambda step: call("truncate", b"f", step.offset),
        "empty": lambda _: opened(b"f", os.O_WRONLY | os.O_TRUNC),
        "punch": lambda step: call("fallocate", file, PUNCH_HOLE | KEEP_SIZE, step.offset % MAPPED, 1 << 30),
        "allocate": lambda step: call("fallocate", file, 0, step.offset, step.length),
        "copy": lambda step: opened(b"g", os.O_RDONLY, lambda source: copy(source, step)),
        "read": lambda step: call("pread", file, ctypes.create_string_buffer(step.length), step.length, step.offset),
        "fsync": lambda _: call("fsync", file),
        "close": lambda _: call("close", os.dup(file)),
        "unlink": lambda _: call("unlink", b"f"),
        "replace": lambda _: call("rename", b"g", b"f"),
        "move": lambda _: call("rename", b"f", b"n"),
        "link": lambda _: call("link", b"f", b"n"),
        "create": lambda _: opened(b"n", os.O_WRONLY | os.O_CREAT | os.O_EXCL),
        "mkdir": lambda _: call("mkdir", b"d", 0o755),
        "rmdir": lambda _: call("rmdir", b"d"),
        "symlink": lambda _: call("symlink", b"f", b"s"),
        "chmod": lambda step: call("fchmod", file, 0o600 | step.mark[0] & 0o77),
        "setxattr": lambda step: call("fsetxattr", file, b"user.mark", step.mark, 1, 0),
        "test_lock": lambda _: lock(file, fcntl.F_GETLK),
        "try_lock": lambda _: lock(file, fcntl.F_SETLK),
        "lock": lambda _: lock(file, fcntl.F_SETLKW),
        "unlock": lambda _: lock(file, fcntl.F_SETLK, fcntl.F_UNLCK),
        "save": lambda step: opened(b"f", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, lambda to: save(to, step)),
    }


class Child:
    """Prepares at once, makes its steps when it is told to, and then stays until it is killed."""

    def __init__(self, inherited: int | None, case: Case, steps: tuple[Step, ...], is_victim: bool) -> None:
        self._pipe, theirs = multiprocessing.Pipe()
        self._pid = os.fork()
        if self._pid:
            theirs.close()
            self._pipe.recv()
            return
        try:
            self._pipe.close()
            calls = steps_of(inherited, is_prepared=is_victim)
            if is_victim and case.locks:
                assert calls["lock"](LOCK) == "ok"
            theirs.send("ready")
            theirs.recv()
            if is_victim and case.how == signal.SIGALRM:
                signal.signal(signal.SIGALRM, lambda *_: None)
                signal.siginterrupt(signal.SIGALRM, False)
                signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
            for step in steps:
                theirs.send(calls[step.name](step))
            theirs.recv()
        except EOFError:
            pass
        except (OSError, AssertionError):
            traceback.print_exc()
        finally:
            os._exit(1)

    def go(self) -> None:
        self._pipe.send("go")

    def results(self, count: int) -> list[str]:
        """Fewer if the child has ended."""
        results: list[str] = []
        with suppress(EOFError, ConnectionResetError):
            while len(results) < count:
                results.append(self._pipe.recv())
        return results

    def end(self, how: signal.Signals = signal.SIGKILL) -> None:
        os.kill(self._pid, how)
        os.waitpid(self._pid, 0)


class Parent:
    def __init__(self, directory: Path, case: Case, victim_steps: int) -> None:
        os.chdir(directory)
        self._case = case
        self._file = os.open("f", os.O_RDWR)
        self._mapping = mmap.mmap(self._file, MAPPED)
        self._mapped()
        self._steps = case.victim[:victim_steps]
        inherited = self._file if case.inherits else None
        self._victim = Child(inherited, case, self._steps, is_victim=True)

    def _mapped(self) -> bytes:
        """The kernel copies the pages, so the end of the file is an error, and no signal."""
        with os.fdopen(os.memfd_create("copy"), "r+b", buffering=0) as copy, memoryview(self._mapping) as pages:
            with suppress(OSError):
                copy.write(pages)
            return os.pread(copy.fileno(), MAPPED, 0)

    def play(self, is_interrupted: bool) -> dict[str, list[str]]:
        """Returns the results of the calls that have returned."""
        self._victim.go()
        if is_interrupted and self._case.how != signal.SIGALRM:
            time.sleep(self._case.delay)
            self._victim.end(self._case.how)
            victim = self._victim.results(len(self._steps))
        else:
            victim = self._victim.results(len(self._steps))
            self._victim.end()

        steps = (LOCK,) * self._case.locks + self._case.heir
        self._heir = Child(self._file, self._case, steps, is_victim=False)
        self._heir.go()
        return {"victim": victim, "heir": self._heir.results(len(steps))}

    def look(self) -> dict[str, str]:
        """What the parent sees while the heir still lives."""
        mapped = self._mapped()
        seen = {"fsync": call("fsync", self._file)}
        data = os.pread(self._file, os.fstat(self._file).st_size + SECTOR, 0)
        seen |= {"open file": sectors(data), "mapping": sectors(mapped[: len(data)])}
        seen["lock"] = lock(self._file, fcntl.F_SETLK)
        self._heir.end()
        self._mapping.close()
        os.close(self._file)
        os.chdir("/")
        return seen


# The case of this process.
parents: list[Parent] = []


def make_files(directory: Path, size: int) -> None:
    directory.mkdir()
    (directory / "f").write_bytes(b"f" * size)
    (directory / "g").write_bytes(b"g" * PAGE)


def prepare(directory: Path, case: Case, victim_steps: int) -> None:
    parents.append(Parent(directory, case, victim_steps))


def look_up() -> None:
    """With the names in the kernel's cache, a call gets as far as its change."""
    os.stat("f")
    os.stat("g")


def play(is_interrupted: bool) -> dict[str, list[str]]:
    return parents[-1].play(is_interrupted)


def look() -> dict[str, str]:
    return parents.pop().look()


def contents(directory: Path) -> dict[str, str]:
    found = {"names": " ".join(sorted(os.listdir(directory)))}
    for path in directory.iterdir():
        mode = path.lstat().st_mode
        if stat.S_ISREG(mode):
            marks = [os.getxattr(path, name) for name in os.listxattr(path) if name == "user.mark"]
            found |= {f"data of {path.name}": sectors(path.read_bytes()), f"mode of {path.name}": f"{mode:o} {marks}"}
    return found
