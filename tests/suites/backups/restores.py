#!/usr/bin/env python3
"""Damages random trees with several users, policies, quotas and hard links, and restores them in each way.

1. No file has a reader that it never had, also after a command that was killed or cut off.
2. In the end each file has its readers, its data, and at least its replicas.
3. A rollback ends, although a quota is exceeded.

A seed fixes the random choices, but not the timing. CAIRN names the binary. This needs root.
"""

import argparse
import os
import random
import shutil
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from signal import SIGKILL

sys.path.append(str(Path(__file__).resolve().parents[2]))

from harness import CAIRN, Cluster, Runner, Violation, require

from commands import Command
from verdicts import Record

SIZES = ["--masters", "1", "--chunkservers", "3", "--segment-bytes", "16MiB", "--log-segment-bytes", "8MiB"]
# Each user has the group with the same number.
USERS = [2001, 2002, 2003]
DIRECTORIES = ["a", "a/x", "b", "b/y", "c"]
DIRECTORY_MODES = [0o700, 0o750, 0o755]
FILE_MODES = [0o600, 0o640, 0o644, 0o644]
# Files of the second length are cloned.
LENGTHS = [100, 300_000]
FILES = 6
# A file begins with a mark of this length, which no other data has.
MARK_BYTES = 16
KILL_SECONDS_MAX = 0.5


@dataclass(frozen=True)
class File:
    data: bytes
    readers: frozenset[int]
    replicas: int


def allows(path: Path, user: int, bit: int) -> bool:
    status = path.stat()
    shift = 6 if status.st_uid == user else 3 if status.st_gid == user else 0
    return bool(status.st_mode >> shift & bit)


def readers(top: Path, name: str) -> frozenset[int]:
    """The users who can read a file by this name."""
    above = [top / directory for directory in Path(name).parents]
    return frozenset(
        user for user in USERS if allows(top / name, user, 4) and all(allows(it, user, 1) for it in above)
    )


def names_in(top: Path) -> list[str]:
    return sorted(str(path.relative_to(top)) for path in top.rglob("*") if path.is_file())


class Round:
    """A random tree, with a snapshot named `good`."""

    def __init__(self, cluster: Cluster, record: Record, rng: random.Random, name: str) -> None:
        self.cluster, self.record, self.rng = cluster, record, rng
        self.path, self.top = f"/{name}", cluster.mounts[0].point / name
        # For each mark, all who could read it in a snapshot or before a restore.
        self.allowed: dict[bytes, frozenset[int]] = {}

        for directory in DIRECTORIES:
            (self.top / directory).mkdir(parents=True)
            self.give_rights(self.top / directory)
            cluster.run("admin", "policy", f"{self.path}/{directory}", "--replication", rng.choice("13"))
        for number in range(FILES):
            home, other = rng.sample(DIRECTORIES, 2)
            self.write(f"{home}/{number}")
            if rng.random() < 0.5:
                os.link(self.top / home / str(number), self.top / other / f"link{number}")
        cluster.run("snapshot", "create", self.path, "good")
        self.good = self.files()
        self.note_readers()

    def give_rights(self, path: Path) -> None:
        os.chown(path, self.rng.choice(USERS), self.rng.choice(USERS))
        path.chmod(self.rng.choice(DIRECTORY_MODES if path.is_dir() else FILE_MODES))

    def write(self, name: str) -> None:
        with open(os.open(self.top / name, os.O_WRONLY | os.O_CREAT), "wb") as file:
            file.write(self.rng.randbytes(self.rng.choice(LENGTHS)))
            file.flush()
            os.fsync(file.fileno())
        self.give_rights(self.top / name)

    def file(self, name: str) -> File:
        chunks = self.cluster.json("admin", "chunks", f"{self.path}/{name}")
        replicas = min((len(chunk["replicas"]) for chunk in chunks), default=0)
        return File((self.top / name).read_bytes(), readers(self.top, name), replicas)

    def files(self) -> dict[str, File]:
        return {name: self.file(name) for name in names_in(self.top)}

    def note_readers(self) -> None:
        for name in names_in(self.top):
            mark = (self.top / name).read_bytes()[:MARK_BYTES]
            self.allowed[mark] = self.allowed.get(mark, frozenset()) | readers(self.top, name)

    def damage(self) -> None:
        """Changes rights and data in place."""
        for directory in self.rng.sample(DIRECTORIES, 3):
            self.give_rights(self.top / directory)
        for name in self.rng.sample(sorted(self.good), 3):
            self.write(name)
        self.note_readers()

    def delete(self) -> None:
        for directory in self.rng.sample("abc", 2):
            shutil.rmtree(self.top / directory)

    def kill(self, *args: str) -> None:
        command = Command([CAIRN, "--cluster", self.cluster.dir, *args], self.cluster.home, self.record)
        time.sleep(self.rng.uniform(0, KILL_SECONDS_MAX))
        command.signal(SIGKILL)
        self.record.outcomes["too late to kill" if command.finish().is_ok else "killed"] += 1
        self.check_readers(self.top, f"a killed `{args[1]}`")

    def finish(self, what: str, *args: str, data: bytes = b"") -> None:
        done = self.cluster.attempt(*args, data=data)
        require(done.returncode == 0, f"`{what}` fails", done.stderr.decode())

    def check_readers(self, top: Path, what: str) -> None:
        for name in names_in(top):
            allowed = self.allowed.get((top / name).read_bytes()[:MARK_BYTES], frozenset(USERS))
            self.record.expect(readers(top, name) <= allowed, f"data has more readers after {what}", name)

    def check_restored(self, names: list[str], what: str) -> None:
        for name in names:
            old, new = self.good[name], self.file(name)
            self.record.expect(new.data == old.data, f"a file has other data after {what}", name)
            self.record.expect(new.readers == old.readers, f"a file has other readers after {what}", name)
            self.record.expect(new.replicas >= old.replicas, f"a file has fewer replicas after {what}", name)


def undelete(tree: Round) -> None:
    tree.delete()
    gone = sorted(set(tree.good) - set(names_in(tree.top)))
    tree.rng.shuffle(gone)
    for name in gone:
        tree.finish("undelete", "undelete", f"{tree.path}/{name}")
    tree.check_restored(gone, "`undelete`")


def return_by(tree: Round, command: str) -> None:
    tree.kill("snapshot", command, tree.path, "good")
    tree.finish(command, "snapshot", command, tree.path, "good")
    tree.check_restored(sorted(tree.good), f"`{command}`")


def restore(tree: Round) -> None:
    tree.damage()
    tree.delete()
    return_by(tree, "restore")


def rollback(tree: Round) -> None:
    tree.damage()
    tree.delete()
    return_by(tree, "rollback")


def rollback_over_quota(tree: Round) -> None:
    for name in tree.good:
        with (tree.top / name).open("r+b") as file:
            file.write(b"#")
            file.flush()
            os.fsync(file.fileno())
    tree.cluster.run("admin", "quota", tree.path, "--bytes", "1")
    return_by(tree, "rollback")


def receive(tree: Round) -> None:
    copy = tree.top.with_name(f"{tree.top.name}-copy")
    tree.finish("receive", "receive", f"/{copy.name}", data=tree.cluster.run("send", tree.path, "good"))
    for directory in DIRECTORIES:
        tree.write(f"{directory}/new")
        # This file lets a stream end within the directory.
        (tree.top / directory / "video").write_bytes(tree.rng.randbytes(2 << 20))
    tree.damage()
    tree.cluster.run("snapshot", "create", tree.path, "next")

    stream = tree.cluster.run("send", tree.path, "next", "--from", "good")
    for end in sorted(tree.rng.sample(range(len(stream)), 3)):
        tree.cluster.attempt("receive", f"/{copy.name}", data=stream[:end])
        tree.check_readers(copy, "a stream that ends early")
    tree.finish("receive", "receive", f"/{copy.name}", data=stream)
    source, copied = ({name: readers(top, name) for name in names_in(top)} for top in (tree.top, copy))
    tree.record.expect(source == copied, "a file has other readers after `receive`", (source, copied))


WAYS: list[Callable[[Round], None]] = [undelete, restore, rollback, rollback_over_quota, receive]


def run(home: Path, args: argparse.Namespace) -> None:
    record, cluster = Record(), Cluster(home, command_seconds_max=120)
    cluster.start_servers(*SIZES)
    cluster.mount_detached("mnt", "--strict")
    for number in range(args.rounds):
        way = WAYS[number % len(WAYS)]
        record.begin(f"round {number + 1} ({way.__name__})")
        try:
            way(Round(cluster, record, random.Random(f"{args.seed} {number}"), f"tree{number}"))
        except Violation as violation:
            record.report(violation.kind, violation.details)
    cluster.stop()
    record.conclude()


def main() -> None:
    runner = Runner(__doc__)
    runner.add_argument("--rounds", type=int, default=50)
    runner.run(run)


if __name__ == "__main__":
    main()
