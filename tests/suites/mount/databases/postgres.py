"""PostgreSQL with tables that exceed its buffers.

Its backends then write pages themselves, and leave the `fsync` to the checkpointer, which opens the files anew. If that
`fsync` hides a loss, the checkpoint discards the log that could have repaired it.
"""

import itertools
import select
import shutil
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from random import Random

from harness import PATIENCE, require, until
from ledger import WRONG_BALANCES, Ledger

USER = "postgres"
SESSIONS = 2
ACCOUNTS = 1200
# A transaction changes this many accounts, which are spread over more pages than the buffers hold.
SPREAD = 40
# After this many failed transactions in a row, the server is restarted.
FAILURES_MAX = 4
SETTINGS = [
    "shared_buffers=256kB",
    # The background writer would mostly meet a loss first, through a descriptor from before the crash.
    "bgwriter_lru_maxpages=0",
    "listen_addresses=",
    "max_connections=10",
    "autovacuum=off",
    "max_wal_size=32MB",
    "min_wal_size=2MB",
]
# The server takes each line for a command.
SCHEMA = f"""\
update pg_database set datistemplate = false
drop database template0
drop database template1
create extension amcheck
create table accounts(id int primary key, balance bigint, filler text) with (fillfactor = 70)
create table transfers(number int, source int, target int, amount int)
create index on transfers(number)
insert into accounts select id, 0, repeat('x', 200) from generate_series(0, {ACCOUNTS - 1}) id
"""


def programs() -> Path:
    """Debian keeps the programs of each version in a directory of their own."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: float(path.parts[-3]))
    if not found:
        raise SystemExit("PostgreSQL is missing: install the package postgresql")
    return found[-1].parent


def as_user(program: str, *args: str | Path) -> list[str | Path]:
    user = [f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]
    return ["setpriv", *user, "--pdeathsig", "QUIT", programs() / program, *args]


def transfer(number: int, rng: Random) -> str:
    """A whole transaction. The lock of the table prevents deadlocks between sessions."""
    amount, step = rng.randrange(1, 100), ACCOUNTS // SPREAD
    source, target = rng.sample(range(step), 2)
    return (
        "begin; lock table transfers in exclusive mode;"
        f"update accounts set balance = balance - {amount} where id % {step} = {source};"
        f"insert into transfers select {number}, at + {source}, at + {target}, {amount}"
        f"    from generate_series(0, {ACCOUNTS - 1}, {step}) at;"
        f"update accounts set balance = balance + {amount} where id % {step} = {target}; commit"
    )


class Session:
    """A connection that stays open between transactions, as in a pool. It ends with its first error."""

    def __init__(self, command: list[str | Path], log: Path) -> None:
        with log.open("ab") as errors:
            self.process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, bufsize=0, cwd="/"
            )
        self.number: int | None = None

    def begin(self, number: int, sql: str) -> None:
        assert self.process.stdin
        self.number = number
        # If the session has ended, `has_committed` says so.
        with suppress(BrokenPipeError):
            self.process.stdin.write(f"{sql};\n\\echo committed\n".encode())

    def has_committed(self) -> bool:
        assert self.process.stdout
        require(bool(select.select([self.process.stdout], [], [], 2 * PATIENCE)[0]), "postgresql hangs")
        self.number = None
        return self.process.stdout.readline() == b"committed\n"

    def end(self) -> None:
        self.process.kill()
        self.process.communicate()


class Postgres:
    def __init__(self, mount: Path, home: Path, rng: Random) -> None:
        self.name, self.ledger = "postgresql", Ledger()
        self._data, self._local, self.log = mount / "postgresql", home / "postgresql", home / "postgresql.log"
        self._rng, self._numbers = rng, itertools.count(1)
        self._server: subprocess.Popen[bytes] | None = None
        self._sessions: list[Session] = []

    def psql(self, *args: str) -> list[str | Path]:
        return as_user("psql", "--host", self._local, "--no-psqlrc", "-Atq", "--set", "ON_ERROR_STOP=1", *args)

    def _run(self, command: list[str | Path], text: str = "") -> "subprocess.CompletedProcess[str]":
        return subprocess.run(
            command, input=text, capture_output=True, text=True, check=False, cwd="/", timeout=10 * PATIENCE
        )

    def _require(self, command: list[str | Path], text: str = "") -> str:
        done = self._run(command, text)
        require(done.returncode == 0, f"postgresql fails, see {self.log}: {done.stdout[:500]}{done.stderr[:500]}")
        return done.stdout

    def start(self) -> None:
        """Creates the database on the local disk, and copies it without its templates. They have two thirds of the
        files, which each recovery would sync."""
        self._local.mkdir()
        shutil.chown(self._local, USER, USER)
        first = self._local / "first"
        options = ["--data-checksums", "--wal-segsize=1", "--no-locale", "--auth=trust", "--no-sync"]
        self._require(as_user("initdb", *options, first))
        self._require(as_user("postgres", "--single", "-F", "-c", "exit_on_error=on", "-D", first, USER), SCHEMA)
        self._require(["cp", "--archive", first, self._data])
        self._serve()

    def _serve(self) -> None:
        """Waits until the server takes connections, and starts it again if it ends, as a service manager would."""

        def answers() -> bool:
            if not self._server or self._server.poll() is not None:
                settings = [f"--{setting}" for setting in SETTINGS]
                with self.log.open("ab") as log:
                    command = as_user("postgres", "-D", self._data, "-k", self._local, *settings)
                    self._server = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd="/")
            if self._run(as_user("pg_isready", "--host", self._local)).returncode == 0:
                return True
            time.sleep(0.2)
            return False

        until(f"PostgreSQL, see {self.log}", answers, 4 * PATIENCE)

    def _begin(self) -> None:
        while len(self._sessions) < SESSIONS:
            self._sessions.append(Session(self.psql(), self.log))
        if idle := [session for session in self._sessions if session.number is None]:
            number = next(self._numbers)
            sql = transfer(number, self._rng)
            self._rng.choice(idle).begin(number, sql)

    def _collect(self) -> None:
        for session in list(self._sessions):
            if (number := session.number) is None:
                continue
            if session.has_committed():
                self.ledger.commits += 1
                self.ledger.durable.add(number)
            else:
                self.ledger.errors += 1
                self._sessions.remove(session)
                session.end()

    def work(self) -> None:
        self._collect()
        # The checkpoint is often the first to touch the files after a crash. It fails if it learns of a loss.
        if self._rng.random() < 0.7:
            self._run(self.psql("--command", "checkpoint"))
        goal, end = self.ledger.commits + self._rng.randint(1, 3), time.monotonic() + 4 * PATIENCE
        failures = 0
        while self.ledger.commits < goal:
            require(time.monotonic() < end, f"postgresql commits nothing any more, see {self.log}")
            commits = self.ledger.commits
            self._begin()
            self._collect()
            failures = 0 if self.ledger.commits > commits else failures + 1
            if failures == FAILURES_MAX:
                self._restart()
                failures = 0
            elif failures:
                # An idle session can keep a descriptor from before the crash, which blocks its file for all others.
                self._end_sessions()
                self._serve()

    def _restart(self) -> None:
        self.kill()
        self._serve()

    def disturb(self) -> None:
        if self._rng.random() < 0.4:
            self._begin()

    def check(self) -> None:
        self._collect()
        # The checkpoint leaves no log that could repair damage, and the restart no buffer that could hide it.
        self._run(self.psql("--command", "checkpoint"))
        self._restart()
        self._require(as_user("pg_amcheck", "--host", self._local, "--heapallindexed", "--schema=public", USER))
        rows = self._require(self.psql("--command", "select number, count(*) from transfers group by 1")).split()
        counts = {int(number): int(count) for number, count in (row.split("|") for row in rows)}
        self.ledger.check(self.name, list(counts))
        require(set(counts.values()) <= {SPREAD}, "postgresql has only a part of a commit")
        accounts = int(self._require(self.psql("--command", "select count(*) from accounts")))
        require(accounts == ACCOUNTS, f"postgresql has {accounts} accounts instead of {ACCOUNTS}")
        wrong = int(self._require(self.psql("--command", WRONG_BALANCES)))
        require(wrong == 0, f"postgresql has {wrong} accounts that differ from their transfers")

    def _end_sessions(self) -> None:
        while self._sessions:
            self._sessions.pop().end()

    def kill(self) -> None:
        self._end_sessions()
        if self._server:
            # This is the immediate shutdown. A fast one can hang if it meets the server in its recovery.
            self._server.send_signal(signal.SIGQUIT)
            self._server.wait(PATIENCE)
