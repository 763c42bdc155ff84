"""Programs that run on a mount while its worker is replaced. Each checks its results on a second mount.

After a restart, no call may fail. After a crash, a call may fail with EIO, but what has succeeded must be true.
"""

import errno
import fcntl
import filecmp
import mmap
import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.synchronize import Event
from pathlib import Path

from harness import require

PAGE = mmap.PAGESIZE


@dataclass
class Load:
    """The same directory on the mount under test and on another one."""

    here: Path
    there: Path
    may_fail: bool
    names: int
    rng: random.Random
    stop: Event
    failures: int = 0

    def rounds(self) -> Iterator[int]:
        """At least one, and more until the last worker was replaced."""
        for number in range(1 << 30):
            yield number
            if self.stop.is_set():
                return

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Calls on the mount under test."""
        try:
            yield
        except OSError as error:
            if not self.may_fail or error.errno != errno.EIO:
                raise
            self.failures += 1

    def run(self, *command: str | Path) -> bool:
        """Runs a program. Returns whether it has succeeded."""
        done = subprocess.run(command, capture_output=True, text=True, check=False, env=os.environ | {"LC_ALL": "C"})
        if done.returncode != 0:
            require(self.may_fail and os.strerror(errno.EIO) in done.stderr, f"{command}: {done.stdout}{done.stderr}")
            self.failures += 1
        return done.returncode == 0


def appends(load: Load) -> str:
    """One descriptor appends numbers. Each that has succeeded is there once, and none twice."""
    (load.there / "log").touch()
    log, done = os.open(load.here / "log", os.O_WRONLY | os.O_APPEND), set()
    for number in load.rounds():
        with load.attempt():
            os.write(log, b"%09d\n" % number)
            done.add(number)
    os.close(log)
    found = [int(line) for line in (load.there / "log").read_bytes().splitlines()]
    require(len(found) == len(set(found)), "an append is doubled")
    require(done <= set(found), f"appends are lost: {sorted(done - set(found))[:10]}")
    return f"{len(done)} records"


def writes(load: Load) -> str:
    """Writes files, and syncs now and then. Each is right, or its writer has got an error and the synced part is right."""
    files = 0
    for files in load.rounds():
        name, data, synced, is_closed = f"f{files}", b"", 0, False
        with load.attempt():
            file = os.open(load.here / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
            try:
                for _ in range(load.rng.randrange(1, 40)):
                    more = load.rng.randbytes(load.rng.choice([1, 10, PAGE, 100_000]))
                    require(os.write(file, more) == len(more), "a write is short")
                    data += more
                    if load.rng.random() < 0.2:
                        os.fsync(file)
                        synced = len(data)
                    load.stop.wait(load.rng.choice([0, 0, 0.02]))
            finally:
                os.close(file)
            is_closed = True
        if is_closed or synced > 0:
            found = (load.there / name).read_bytes()
            require(found == data if is_closed else found[:synced] == data[:synced], f"{name} is wrong")
            (load.there / name).unlink()
    return f"{files + 1} files"


def counts(load: Load) -> str:
    """Increments a number under a lock, on both mounts. No increment that has succeeded is lost."""
    (load.there / "count").write_bytes(bytes(8))

    def count(path: Path) -> None:
        with open(path, "r+b", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            number = int.from_bytes(os.pread(file.fileno(), 8, 0), "big")
            load.stop.wait(load.rng.choice([0, 0.05]))
            os.pwrite(file.fileno(), (number + 1).to_bytes(8, "big"), 0)

    (reader, writer), done = os.pipe(), 0
    other = os.fork()
    for _ in load.rounds():
        with load.attempt():
            count((load.there if other == 0 else load.here) / "count")
            done += 1
    if other == 0:
        os.write(writer, done.to_bytes(8, "big"))
        os._exit(load.failures > 0)
    require(os.waitpid(other, 0)[1] == 0, "the program on the other mount has failed")
    done += int.from_bytes(os.read(reader, 8), "big")
    found = int.from_bytes((load.there / "count").read_bytes(), "big")
    require(done <= found <= done + load.failures, f"the count is {found}, not {done}")
    return f"{done} increments"


def database(load: Load) -> str:
    """SQLite commits rows. All that it has confirmed are there."""
    subprocess.run([sys.executable, "-c", "import sqlite3, sys; sqlite3.connect(sys.argv[1]).execute('create table t(n, x)')",
                    load.there / "db"], check=True)
    connection, done = None, set()
    for number in load.rounds():
        try:
            connection = connection or sqlite3.connect(load.here / "db", timeout=120, isolation_level=None)
            connection.execute("insert into t values(?, randomblob(?))", (number, load.rng.randrange(5000)))
            done.add(number)
        except sqlite3.DatabaseError:
            if not load.may_fail:
                raise
            load.failures += 1
            if connection:
                connection.close()
            connection = None
    if connection:
        connection.close()
    check = sqlite3.connect(load.there / "db", timeout=120)
    require(check.execute("pragma integrity_check").fetchall() == [("ok",)], "the database is damaged")
    require(done <= {row[0] for row in check.execute("select n from t")}, "a commit is lost")
    return f"{len(done)} rows"


def archive(load: Load) -> str:
    """`tar -x`. If it succeeds, the tree is right."""
    done = 0
    with tempfile.TemporaryDirectory() as local:
        names = [f"d{number % 7}/f{number}" for number in range(60)]
        for name in names:
            path = Path(local, "tree", name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(load.rng.randbytes(load.rng.choice([0, 100, 5000, 300_000])))
            os.utime(path, (1000, 1000))
        subprocess.run(["tar", "-cf", f"{local}/tar", "-C", local, "tree"], check=True)
        for _ in load.rounds():
            if load.run("tar", "-xf", f"{local}/tar", "-C", load.here):
                same, _, _ = filecmp.cmpfiles(f"{local}/tree", load.there / "tree", names, shallow=False)
                times = {(load.there / "tree" / name).stat().st_mtime for name in names}
                require(same == names and times == {1000}, "tar has succeeded, and the tree is wrong")
                done += 1
            shutil.rmtree(load.there / "tree", ignore_errors=True)
    return f"{done} trees"


def make_names(directory: Path, count: int) -> None:
    directory.mkdir()
    names = "".join(f"{number}\n" for number in range(count))
    subprocess.run(["xargs", "-P", "8", "-n", "1000", "touch"], input=names, text=True, cwd=directory, check=True)


def removal(load: Load) -> str:
    """`rm -r` of one large directory, which `make_names` has made. If it succeeds, all names are gone."""
    for _ in range(1000):
        if load.run("rm", "-rf", load.here / "many"):
            break
    require(not (load.there / "many").exists(), "the directory is still there")
    return f"{load.names} names"


def mapping(load: Load) -> str:
    """Changes pages through a mapping. After `msync`, they are there."""
    (load.there / "map").write_bytes(bytes(64 * PAGE))

    def change(number: int) -> None:
        with open(load.here / "map", "r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
            for page in range(64):
                pages[page * PAGE : (page + 1) * PAGE] = number.to_bytes(8, "big") * (PAGE // 8)
                load.stop.wait(0.005)
                if page % 16 == 15:
                    pages.flush()

    done = 0
    for number in load.rounds():
        # A page that cannot be read kills the program.
        child = os.fork()
        if child == 0:
            try:
                change(number)
            except OSError as error:
                os._exit(error.errno or 1)
            os._exit(0)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if status == 0:
            require((load.there / "map").read_bytes() == number.to_bytes(8, "big") * (8 * PAGE), "a synced page is lost")
            done += 1
        else:
            require(load.may_fail and status in [errno.EIO, -signal.SIGBUS], f"the program has ended with {status}")
            load.failures += 1
    return f"{done} rounds"


def random_programs(load: Load) -> str:
    """The programs of `locked_files`, which compare each call with a local file. They allow no errors."""
    program, seeds = Path(__file__).parent.parent / "locked_files" / "run.py", 0
    for seeds in load.rounds():
        (load.there / str(seeds)).mkdir()
        with tempfile.TemporaryDirectory() as local:
            load.run(program, str(load.rng.randrange(1 << 30)), "10", local, load.here / str(seeds), load.there / str(seeds))
    return f"{seeds + 1} seeds"


LOADS: list[Callable[[Load], str]] = [appends, writes, counts, database, archive, removal, mapping]
