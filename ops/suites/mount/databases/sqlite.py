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

from cluster import PATIENCE
from ledger import WRONG_BALANCES, Ledger, Wrong, expect

PROGRAMS = 3
ACCOUNTS = 300
# The least and the most commits between two crashes.
COMMITS = 2, 6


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
            "pragma cache_size=10; pragma wal_autocheckpoint=200"
        )
    except sqlite3.Error:
        connection.close()
        raise
    return connection


def transfer(connection: sqlite3.Connection, number: int, rng: Random) -> None:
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
    connection.execute("commit")


def serve(path: Path, mode: Mode, rng: Random, requests: Connection) -> None:
    """Makes a transaction for each number, and answers with its error. Keeps its connection for some of them."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    connection = None
    while True:
        number, error = requests.recv(), None
        try:
            if number is not None:
                connection = connection or connect(path, mode)
                transfer(connection, number, rng)
        except sqlite3.Error as failure:
            error = f"{failure.sqlite_errorname}: {failure}"
        if connection and (error or number is None or rng.random() < 0.25):
            connection.close()
            connection = None
        requests.send(error)


class Program:
    def __init__(self, path: Path, mode: Mode, seed: float) -> None:
        self.requests, theirs = multiprocessing.Pipe()
        self.process = multiprocessing.Process(target=serve, args=[path, mode, Random(seed), theirs], daemon=True)
        self.process.start()
        theirs.close()
        self.is_busy = False
        self.number: int | None = None

    def begin(self, number: int | None) -> None:
        """Without a number, the program closes its connection."""
        self.is_busy, self.number = True, number
        self.requests.send(number)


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
        return [program for program in self._programs if program.is_busy]

    def _collect(self) -> None:
        """Waits for an answer of a program."""
        ready = wait([program.requests for program in self._busy()], 2 * PATIENCE)
        expect(bool(ready), f"{self.name} hangs")
        program = next(program for program in self._programs if program.requests is ready[0])
        try:
            error: str | None = program.requests.recv()
        except EOFError:
            # The index of a write-ahead log is a mapping, and one of a file with lost data ends its program.
            program.process.join()
            expect(
                program.process.exitcode == -signal.SIGBUS,
                f"a program of {self.name} ends with {program.process.exitcode}",
            )
            self._programs[self._programs.index(program)], error = self._new_program(), "SIGBUS"
        program.is_busy = False
        if error:
            self.ledger.errors, self._last_error = self.ledger.errors + 1, error
            expect(not error.startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB")), f"{self.name} is damaged: {error}")
        elif program.number is not None:
            self.ledger.commits += 1
            self.ledger.durable.update([program.number] * self._mode.is_durable)

    def work(self) -> None:
        """Programs take turns at random, so some keep idle connections while others fail and connect again."""
        goal, end = self.ledger.commits + self._rng.randint(*COMMITS), time.monotonic() + 2 * PATIENCE
        while self.ledger.commits < goal:
            expect(time.monotonic() < end, f"{self.name} commits nothing any more: {self._last_error}")
            self.disturb()
            self._collect()

    def disturb(self) -> None:
        """Begins a transaction, and does not wait for it."""
        if idle := [program for program in self._programs if not program.is_busy]:
            self._rng.choice(idle).begin(next(self._numbers))

    def check(self) -> None:
        while self._busy():
            self._collect()
        for program in self._programs:
            program.begin(None)
        while self._busy():
            self._collect()
        try:
            with closing(sqlite3.connect(self._elsewhere, timeout=PATIENCE)) as connection:
                verdict = connection.execute("pragma integrity_check(3)").fetchall()
                expect(verdict == [("ok",)], f"{self.name} is damaged: {verdict}")
                self.ledger.check(self.name, [row[0] for row in connection.execute("select number from transfers")])
                wrong = connection.execute(WRONG_BALANCES).fetchone()[0]
                expect(wrong == 0, f"{self.name} has {wrong} accounts that differ from their transfers")
        except sqlite3.DatabaseError as error:
            raise Wrong(f"{self.name} is damaged: {error}") from error

    def kill(self) -> None:
        for program in self._programs:
            program.process.kill()
