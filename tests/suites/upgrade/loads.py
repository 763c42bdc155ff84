"""Programs that use the cluster during an upgrade. None of their calls may fail, and none is repeated.

Each has a process of its own, since each command that the test starts would otherwise close its files.
"""

import fcntl
import multiprocessing
import os
import random
import sqlite3
from abc import ABC, abstractmethod
from contextlib import closing
from pathlib import Path

from harness import PATIENCE, Key, until
from harness.wire import Request

FORK = multiprocessing.get_context("fork")
# The pause after each step leaves the processor to the servers.
PAUSE_SECONDS = 0.3
RECORD_BYTES = 6000
OBJECT_BYTES = [1, 7000, 200_000]


class Load(ABC):
    """Takes numbered steps. The seed and the number decide what a step writes."""

    def __init__(self, seed: int) -> None:
        self.name = type(self).__name__
        self._seed = seed
        self._steps = FORK.RawValue("q", 0)

    @property
    def steps(self) -> int:
        """The number of steps that the cluster has acknowledged."""
        return int(self._steps.value)

    def data(self, number: int, length: int) -> bytes:
        return random.Random(f"{self._seed} {self.name} {number}").randbytes(length)

    def start(self, directory: Path) -> None:
        self.directory = directory
        self._is_over = FORK.Event()
        self._process = FORK.Process(target=self._run, name=self.name, daemon=True)
        self._process.start()
        self.wait_beyond(self.steps)

    def _run(self) -> None:
        self.open()
        while not self._is_over.is_set():
            self.step(self.steps)
            self._steps.value += 1
            self._is_over.wait(PAUSE_SECONDS)

    def wait_beyond(self, steps: int) -> None:
        def has_advanced() -> bool:
            assert self._process.is_alive(), f"the load {self.name} has failed"
            return self.steps > steps

        until(f"a step of the load {self.name}", has_advanced)

    def stop(self) -> None:
        self._is_over.set()
        self._process.join(PATIENCE)
        assert self._process.exitcode == 0, f"the load {self.name} has failed, or hangs"

    def open(self) -> None:
        """Opens the files that stay open until the process ends."""

    @abstractmethod
    def step(self, number: int) -> None:
        """Returns when its change is durable."""

    def check(self, directory: Path) -> None:
        """Compares the directory on some mount with the acknowledged steps."""


class Transactions(Load):
    """Commits rows to SQLite."""

    def open(self) -> None:
        self._database = sqlite3.connect(self.directory / "sqlite", isolation_level=None)
        self._database.execute("CREATE TABLE IF NOT EXISTS steps (data BLOB)")

    def step(self, number: int) -> None:
        self._database.execute("INSERT INTO steps VALUES (?)", [self.data(number, 900)])

    def check(self, directory: Path) -> None:
        with closing(sqlite3.connect(directory / "sqlite")) as database:
            assert database.execute("PRAGMA integrity_check").fetchone() == ("ok",)
            found = [data for (data,) in database.execute("SELECT data FROM steps ORDER BY rowid")]
        assert found == [self.data(number, 900) for number in range(self.steps)], "the rows differ"


class Journal(Load):
    """Appends records to a file, and holds its lock all the time."""

    def open(self) -> None:
        self._file = (self.directory / "journal").open("ab", buffering=0)
        fcntl.lockf(self._file, fcntl.LOCK_EX)

    def step(self, number: int) -> None:
        self._file.write(self.data(number, RECORD_BYTES))
        os.fsync(self._file)

    def check(self, directory: Path) -> None:
        wanted = b"".join(self.data(number, RECORD_BYTES) for number in range(self.steps))
        assert (directory / "journal").read_bytes() == wanted, "the journal differs"


class Contender(Load):
    """Runs on another mount, where it must see the journal's last record, and never get its lock."""

    def __init__(self, seed: int, journal: Journal) -> None:
        super().__init__(seed)
        self._journal = journal

    def step(self, number: int) -> None:
        last = self._journal.steps - 1
        with (self.directory / "journal").open("r+b", buffering=0) as file:
            found = os.pread(file.fileno(), RECORD_BYTES, last * RECORD_BYTES)
            assert found == self._journal.data(last, RECORD_BYTES), f"another mount lacks record {last}"
            try:
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return
        raise AssertionError("two mounts hold the lock of the journal")


class Renames(Load):
    """Publishes files by renames, of which every second replaces a file. It keeps a deleted file open."""

    def open(self) -> None:
        (self.directory / "published").mkdir(exist_ok=True)
        self._write_draft(-1)
        self._deleted = os.open(self.directory / "draft", os.O_RDONLY)
        (self.directory / "draft").unlink()

    def _write_draft(self, number: int) -> None:
        with (self.directory / "draft").open("xb", buffering=0) as file:
            file.write(self.data(number, RECORD_BYTES))
            os.fsync(file)

    def step(self, number: int) -> None:
        self._write_draft(number)
        (self.directory / "draft").rename(self.directory / f"published/{number // 2}")

        os.posix_fadvise(self._deleted, 0, 0, os.POSIX_FADV_DONTNEED)
        found = os.pread(self._deleted, RECORD_BYTES, 0)
        assert found == self.data(-1, RECORD_BYTES), "the deleted file differs"

    def check(self, directory: Path) -> None:
        wanted = {str(number // 2): self.data(number, RECORD_BYTES) for number in range(self.steps)}
        found = {file.name: file.read_bytes() for file in (directory / "published").iterdir()}
        assert found == wanted, "the published files differ"


class Objects(Load):
    """Puts objects through the gateway. The directory is their bucket."""

    def __init__(self, seed: int, url: str, key: Key) -> None:
        super().__init__(seed)
        self._url = url
        self._key = key
        # The test holds this while it replaces the only gateway.
        self.gateway_lock = FORK.Lock()

    def _body(self, number: int) -> bytes:
        return self.data(number, OBJECT_BYTES[number % len(OBJECT_BYTES)])

    def _send(self, method: str, number: int, body: bytes = b"") -> bytes:
        path = f"/{self.directory.name}/objects/{number}"
        with self.gateway_lock:
            answer = Request(self._url, self._key, method, path).send(body)
        assert answer.status == 200, f"{method} {path}: {answer.status} {answer.body!r}"
        return answer.body

    def step(self, number: int) -> None:
        self._send("PUT", number, self._body(number))

    def check(self, directory: Path) -> None:
        found = {int(file.name) for file in (directory / "objects").iterdir()}
        assert found == set(range(self.steps)), "the keys differ"
        for number in found:
            assert self._send("GET", number) == self._body(number), f"object {number} differs"
