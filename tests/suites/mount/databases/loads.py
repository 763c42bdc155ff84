"""Light loads for programs that must never get an error. Each keeps one connection from beginning to end.

The programs are processes of their own. If this one had a file of the mount open, each new child would close
its copy of the descriptor, and wait for the end of an outage.
"""

import os
import re
import select
import subprocess
import threading
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from subprocess import DEVNULL, PIPE, STDOUT

from harness import PATIENCE, Violation, require, until
from ledger import WRONG_BALANCES, Ledger
from postgres import Postgres, transfer

PAUSE_SECONDS = 0.25
STEPS_MAX = 10_000
# By default, a mount lets a call wait for ten minutes.
ANSWER_SECONDS_MAX = 600 + PATIENCE


@dataclass(frozen=True)
class Places:
    """The mount of the programs, a second one, and a local directory."""

    mount: Path
    other: Path
    home: Path


def attempt(*command: str | Path) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(command, input="", capture_output=True, text=True, check=False, timeout=PATIENCE)


def run_checked(*command: str | Path) -> str:
    done = attempt(*command)
    require(done.returncode == 0, f"{command[0]} fails: {done.stdout[:500]}{done.stderr[:500]}")
    return done.stdout


class Console:
    """A program that reads commands, and prints `prompt` after each answer."""

    def __init__(self, command: Sequence[str | Path], prompt: str) -> None:
        self._prompt = prompt.encode()
        self._process = subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=STDOUT, bufsize=0, cwd="/")

    def answer(self) -> str:
        assert self._process.stdout
        output, text = self._process.stdout.fileno(), b""
        while not text.endswith(self._prompt):
            require(bool(select.select([output], [], [], ANSWER_SECONDS_MAX)[0]), "it hangs")
            if not (more := os.read(output, 4096)):
                raise Violation(f"it ends with status {self._process.wait()}: {text.decode().strip()}")
            text += more
        return text.removesuffix(self._prompt).decode().strip()

    def ask(self, lines: str, expected: str = "") -> None:
        """The whole answer must match the regular expression `expected`."""
        assert self._process.stdin
        self._process.stdin.write(f"{lines}\n".encode())
        answer = self.answer()
        require(bool(re.fullmatch(expected, answer)), f"it answers: {answer}")

    def close(self) -> None:
        rest, status = self._process.communicate(timeout=PATIENCE)[0], self._process.returncode
        require(status == 0 and not rest.strip(), f"it ends with status {status}: {rest.decode().strip()}")


class Load(ABC):
    """A thread makes numbered steps until the first error, and records which of them were acknowledged."""

    def __init__(self, name: str, locked_file: str | None) -> None:
        self.name, self.locked_file, self.ledger = name, locked_file, Ledger()
        self.steps = 0
        self.fault: str | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stop.set()
        self._thread.join(PATIENCE)
        require(not self._thread.is_alive(), "it hangs")
        require(not self.fault, str(self.fault))
        self._close()

    def _run(self) -> None:
        durable = 0
        try:
            while not self._stop.wait(PAUSE_SECONDS):
                require(self.steps < STEPS_MAX, "the load has run out of steps")
                number = self.steps + 1
                if self._step(number):
                    self.ledger.durable.update(range(durable + 1, number + 1))
                    self.ledger.commits, durable = self.ledger.commits + 1, number
                self.steps = number
        except (Violation, OSError) as error:
            self.fault = str(error)

    @abstractmethod
    def _step(self, number: int) -> bool:
        """Returns whether the program has acknowledged this step and all earlier ones as durable."""

    @abstractmethod
    def _close(self) -> None:
        """Ends the program, and raises `Violation` if it has reported any error."""

    @abstractmethod
    def check_refusal(self) -> None:
        """Raises `Violation` unless the program's locks keep out another one on the second mount."""

    @abstractmethod
    def check_data(self) -> None:
        """After `stop`, reads everything through the second mount."""


class PostgresLoad(Load):
    """The session ends with its first error, and if any process of the server crashes."""

    # The steps that count as progress after an outage thus include a checkpoint.
    CHECKPOINT_STEPS = 3

    def __init__(self, places: Places) -> None:
        super().__init__("postgresql", None)
        self._places, self._rng = places, Random(1)
        self._server = Postgres(places.mount, places.home, self._rng)
        self._server.start()
        # The server logs an error for each connection that comes while it starts.
        self._log_start = self._server.log.stat().st_size
        self._session = Console(self._server.psql(), "done\n")

    def _execute(self, sql: str) -> None:
        self._session.ask(f"{sql};\n\\echo done")

    def _step(self, number: int) -> bool:
        if number % self.CHECKPOINT_STEPS == 0:
            self._execute("checkpoint")
        self._execute(transfer(number, self._rng))
        return True

    def _close(self) -> None:
        # The checkpoint leaves no log that could repair damage.
        self._execute("checkpoint")
        self._session.close()
        log = self._server.log.read_bytes()[self._log_start :].decode()
        self._server.kill()
        errors = re.findall(r"(?:WARNING|ERROR|FATAL|PANIC|could not).*", log)
        require(not errors, f"it logs {errors[:5]}")

    def check_refusal(self) -> None:
        """PostgreSQL takes no file locks."""

    def check_data(self) -> None:
        server = Postgres(self._places.other, self._places.home, self._rng)
        server.ledger = self.ledger
        server.check()
        server.kill()


class SqliteLoad(Load):
    """Each step adds a row that exceeds the cache, so SQLite writes to the file before the commit.

    SQLite also calls a database malformed if a read fails with EIO. Only `check_data` tells of damage.
    """

    ACCOUNTS = 20
    FILLER = "replace(hex(zeroblob(4000)), '00', printf('%05d', number))"

    def __init__(self, places: Places, name: str, pragma: str) -> None:
        super().__init__(name, f"{name}.db")
        # While this is set, the steps belong to one transaction.
        self.delays_commit = False
        self.path, self._elsewhere = places.mount / f"{name}.db", places.other / f"{name}.db"
        # The length of the file before the open transaction, if that is a long one.
        self._length_before: int | None = None
        self._rng = Random(1)

        self._shell = Console(["sqlite3", "-batch", "-bail", self.path], "done\n")
        self._execute(f"pragma {pragma}", expected=pragma.partition("=")[2])
        self._execute(
            "pragma synchronous=extra; pragma cache_size=4;"
            "create table accounts(id integer primary key, balance);"
            "create table transfers(number integer primary key, source, target, amount, filler);"
            f"insert into accounts select value, 0 from generate_series(0, {self.ACCOUNTS - 1})"
        )

    def _execute(self, sql: str, expected: str = "") -> None:
        self._shell.ask(f"{sql};\n.print done", expected)

    def has_uncommitted_writes(self) -> bool:
        return self._length_before is not None and self.path.stat().st_size > self._length_before

    def _step(self, number: int) -> bool:
        delays_commit = self.delays_commit
        if self._length_before is None:
            self._execute("begin immediate")
            if delays_commit:
                self._length_before = self.path.stat().st_size

        (source, target), amount = self._rng.sample(range(self.ACCOUNTS), 2), self._rng.randrange(1, 100)
        self._execute(
            f"update accounts set balance = balance - {amount} where id = {source};"
            f"update accounts set balance = balance + {amount} where id = {target};"
            f"insert into transfers select number, {source}, {target}, {amount}, {self.FILLER}"
            f"    from (select {number} as number)"
        )
        if not delays_commit:
            self._execute("commit")
            self._length_before = None
        return not delays_commit

    def _close(self) -> None:
        self._shell.close()

    def check_refusal(self) -> None:
        # In this mode, SQLite asks for the lock before it touches the index of a write-ahead log.
        done = attempt("sqlite3", self._elsewhere, "pragma locking_mode=exclusive; begin exclusive")
        require("database is locked" in done.stderr, f"the second mount is not refused: {done.stderr}")

    def check_data(self) -> None:
        def query(sql: str) -> str:
            return run_checked("sqlite3", self._elsewhere, sql).strip()

        verdict = query("pragma integrity_check(3)")
        require(verdict == "ok", f"it is damaged: {verdict}")
        whole = query(f"select number from transfers where filler = {self.FILLER}")
        self.ledger.check(self.name, [int(number) for number in whole.split()])
        wrong = query(WRONG_BALANCES)
        require(wrong == "0", f"it has {wrong} accounts that differ from their transfers")


class QemuLoad(Load):
    """qemu-io writes to an image that qemu-nbd serves. The server ends with its first connection."""

    BLOCK_BYTES = 16 << 10
    # A step has two blocks.
    IMAGE_BYTES = 2 * (STEPS_MAX + 1) * BLOCK_BYTES

    def __init__(self, places: Places) -> None:
        super().__init__("qemu-nbd", "disk.qcow2")
        image, self._elsewhere = places.mount / "disk.qcow2", places.other / "disk.qcow2"
        self._home, self._log = places.home, places.home / "qemu-nbd.log"
        run_checked("qemu-img", "create", "-f", "qcow2", image, str(self.IMAGE_BYTES))

        socket, pid_file = places.home / "nbd.socket", places.home / "nbd.pid"
        options = ["--cache=writeback", f"--socket={socket}", f"--pid-file={pid_file}", "--image-opts"]
        with self._log.open("wb") as log:
            command = ["qemu-nbd", *options, self._with_locks(image)]
            self._server = subprocess.Popen(command, stdin=DEVNULL, stdout=log, stderr=log)
        until(f"qemu-nbd, see {self._log}", pid_file.exists)

        address = f"nbd+unix:///?socket={socket}"
        self._client = Console(["qemu-io", "--format=raw", "--cache=writeback", address], "qemu-io> ")
        self._client.answer()

    @staticmethod
    def _with_locks(image: Path) -> str:
        return f"driver=qcow2,file.driver=file,file.locking=on,file.filename={image}"

    def _blocks(self, number: int) -> list[tuple[int, int]]:
        """The offsets of a step's blocks, each with the byte that fills it."""
        return [(block * self.BLOCK_BYTES, block % 255 + 1) for block in (2 * number, 2 * number + 1)]

    def _step(self, number: int) -> bool:
        # `-f` flushes the whole image. Unlike the command `flush`, it prints its error.
        for command, (offset, byte) in zip(["write", "write -f"], self._blocks(number), strict=True):
            self._client.ask(f"{command} -q -P {byte} {offset} {self.BLOCK_BYTES}")
        offset, byte = self._blocks((number + 1) // 2)[0]
        self._client.ask(f"read -q -P {byte} {offset} {self.BLOCK_BYTES}")
        return True

    def _close(self) -> None:
        self._client.close()
        status, log = self._server.wait(PATIENCE), self._log.read_text()
        require(status == 0 and not log, f"the server ends with status {status}: {log}")

    def check_refusal(self) -> None:
        done = attempt("qemu-io", "--image-opts", self._with_locks(self._elsewhere), "--cmd", "quit")
        require('Failed to get "write" lock' in done.stderr, f"the second mount is not refused: {done.stderr}")

    def check_data(self) -> None:
        expected = self._home / "expected.raw"
        with expected.open("wb") as file:
            file.truncate(self.IMAGE_BYTES)
            for number in self.ledger.durable:
                for offset, byte in self._blocks(number):
                    os.pwrite(file.fileno(), bytes([byte]) * self.BLOCK_BYTES, offset)
        run_checked("qemu-img", "check", "-f", "qcow2", self._elsewhere)
        run_checked("qemu-img", "compare", "-f", "qcow2", "-F", "raw", self._elsewhere, expected)
