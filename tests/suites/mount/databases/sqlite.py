"""SQLite with several programs on one mount.

The journal modes `memory` and `off` are left out: with them, SQLite promises nothing after a failed write.
"""

import itertools
import multiprocessing
import signal
import sqlite3
import time
from contextlib import closing
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from pathlib import Path
from random import Random
from typing import Literal

from harness import PATIENCE, Violation, require
from ledger import WRONG_BALANCES, Ledger

PROGRAMS = 3
ACCOUNTS = 300
# `work` waits for a number of commits in this range.
COMMITS = 1, 3


@dataclass(frozen=True)
class Mode:
    journal: str
    synchronous: str

    @property
    def name(self) -> str:
        return f"sqlite-{self.journal}" + "-normal" * (self.synchronous == "normal")

    @property
    def is_durable(self) -> bool:
        """With `normal`, SQLite promises that the database stays whole, but may lose the last commits."""
        return self.synchronous != "normal"


# `extra` also syncs the directory after the deletion of the journal, which is the commit in that mode.
MODES = [
    Mode("delete", "extra"),
    Mode("truncate", "full"),
    Mode("persist", "full"),
    Mode("wal", "full"),
    Mode("wal", "normal"),
]


def connect(path: Path, mode: Mode) -> sqlite3.Connection:
    connection = sqlite3.connect(path, timeout=PATIENCE, isolation_level=None)
    try:
        # With a small cache, transactions write pages before their commit.
        connection.executescript(
            f"pragma synchronous={mode.synchronous}; pragma journal_mode={mode.journal};"
            "pragma cache_size=4; pragma wal_autocheckpoint=200"
        )
    except sqlite3.Error:
        connection.close()
        raise
    return connection


def begin_transfer(connection: sqlite3.Connection, number: int, rng: Random) -> None:
    source, target, amount = rng.randrange(ACCOUNTS), rng.randrange(ACCOUNTS), rng.randrange(1, 100)
    connection.execute("begin immediate")
    connection.execute(
        "update accounts set balance = balance - ?, filler = randomblob(300) where id = ?", (amount, source)
    )
    connection.execute(
        "insert into transfers values(?, ?, ?, ?, randomblob(?))",
        (number, source, target, amount, rng.choice([10, 3000, 50_000])),
    )
    connection.execute("update accounts set balance = balance + ? where id = ?", (amount, target))
    connection.execute(
        "update transfers set filler = null where filler not null and number < ?",
        (number - 20,),
    )


@dataclass(frozen=True)
class Request:
    """A program makes a transaction in two steps, so that a crash can come between them."""

    action: Literal["begin", "commit", "close"]
    number: int = 0


def serve(path: Path, mode: Mode, rng: Random, requests: Connection) -> None:
    """Answers each request with its error. Keeps its connection for several transactions, but not after an error."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    connection = None
    while True:
        request, error = requests.recv(), None
        try:
            if request.action == "begin":
                connection = connection or connect(path, mode)
                begin_transfer(connection, request.number, rng)
            elif request.action == "commit":
                assert connection
                connection.execute("commit")
        except sqlite3.Error as failure:
            error = f"{failure.sqlite_errorname}: {failure}"
        if connection and (error or request.action == "close" or (request.action == "commit" and rng.random() < 0.25)):
            connection.close()
            connection = None
        requests.send(error)


class Program:
    def __init__(self, path: Path, mode: Mode, seed: float) -> None:
        self.requests, theirs = multiprocessing.Pipe()
        self.process = multiprocessing.Process(target=serve, args=[path, mode, Random(seed), theirs], daemon=True)
        self.process.start()
        theirs.close()
        # The request that the program has not answered yet.
        self.request: Request | None = None

    def send(self, request: Request) -> None:
        self.request = request
        self.requests.send(request)


class Sqlite:
    def __init__(self, mode: Mode, mount: Path, other: Path, rng: Random) -> None:
        self.name, self.ledger = mode.name, Ledger()
        self._mode, self._rng, self._numbers = mode, rng, itertools.count(1)
        self._path, self._elsewhere = (point / f"{mode.name}.db" for point in (mount, other))
        self._programs: list[Program] = []
        self._last_error = "none"

    def start(self) -> None:
        with closing(connect(self._path, self._mode)) as connection:
            connection.executescript(
                "create table accounts(id integer primary key, balance, filler);"
                "create index by_balance on accounts(balance);"
                "create table transfers(number integer primary key, source, target, amount, filler);"
                f"with recursive ids(id) as (select 0 union all select id + 1 from ids limit {ACCOUNTS}) "
                "insert into accounts select id, 0, randomblob(300) from ids"
            )
        self._programs = [self._new_program() for _ in range(PROGRAMS)]

    def _new_program(self) -> Program:
        return Program(self._path, self._mode, self._rng.random())

    def _busy(self) -> list[Program]:
        return [program for program in self._programs if program.request]

    def _begin(self) -> None:
        if idle := [program for program in self._programs if not program.request]:
            self._rng.choice(idle).send(Request("begin", next(self._numbers)))

    def _answering(self) -> Program:
        ready = wait([program.requests for program in self._busy()], 2 * PATIENCE)
        require(bool(ready), f"{self.name} hangs")
        return next(program for program in self._programs if program.requests is ready[0])

    def _collect(self) -> None:
        """Waits for an answer of a program, and has that commit if it has begun a transaction."""
        program = self._answering()
        request, program.request = program.request, None
        assert request
        try:
            error: str | None = program.requests.recv()
        except EOFError:
            # The index of a write-ahead log is a mapping, and one of a file with lost data ends its program.
            program.process.join()
            status = program.process.exitcode
            require(status == -signal.SIGBUS, f"a program of {self.name} ends with {status}")
            self._programs[self._programs.index(program)], error = self._new_program(), "SIGBUS"
        if error:
            # SQLite also calls a database malformed if a read fails with EIO, so only `check` decides about damage.
            self.ledger.errors, self._last_error = self.ledger.errors + 1, error
        elif request.action == "begin":
            program.send(Request("commit", request.number))
        elif request.action == "commit":
            self.ledger.commits += 1
            self.ledger.durable.update([request.number] * self._mode.is_durable)

    def _finish(self) -> None:
        while self._busy():
            self._collect()

    def work(self) -> None:
        """Programs take turns at random, so some keep idle connections while others fail and connect again."""
        goal, end = self.ledger.commits + self._rng.randint(*COMMITS), time.monotonic() + PATIENCE
        while self.ledger.commits < goal:
            require(time.monotonic() < end, f"{self.name} commits nothing any more: {self._last_error}")
            self._begin()
            self._collect()
        self._finish()

    def disturb(self) -> None:
        """Returns just before the commit of a transaction, or during it."""
        self._begin()
        self._answering()
        if self._rng.random() < 0.5:
            self._collect()

    def check(self) -> None:
        self._finish()
        for program in self._programs:
            program.send(Request("close"))
        self._finish()
        try:
            with closing(sqlite3.connect(self._elsewhere, timeout=PATIENCE)) as connection:
                verdict = connection.execute("pragma integrity_check(3)").fetchall()
                require(verdict == [("ok",)], f"{self.name} is damaged: {verdict}")
                self.ledger.check(self.name, [row[0] for row in connection.execute("select number from transfers")])
                wrong = connection.execute(WRONG_BALANCES).fetchone()[0]
                require(wrong == 0, f"{self.name} has {wrong} accounts that differ from their transfers")
        except sqlite3.DatabaseError as error:
            raise Violation(f"{self.name} is damaged: {error}") from error

    def kill(self) -> None:
        for program in self._programs:
            program.process.kill()
