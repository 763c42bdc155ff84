"""The steps that try forbidden changes: in snapshots, with a read-only client, and outside a client's directory."""

import itertools
import mmap
import os
import stat
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from harness import Violation
from machines import (
    FALLOC_FL_KEEP_SIZE,
    FALLOC_FL_PUNCH_HOLE,
    Failed,
    fallocate,
    read_path,
)
from model import File
from programs import Programs, Step
from world import DIRECTORIES, INBOX

SNAPSHOTS_MAX = 2
DATA = b"forbidden"


def write_mapping(descriptor: int, _: str) -> None:
    # Python cannot map an empty file.
    if not os.fstat(descriptor).st_size:
        os.write(descriptor, DATA)
    with mmap.mmap(descriptor, 0) as mapping:
        mapping[0] ^= 0xFF
        mapping.flush()


def copy_into(descriptor: int, other: str) -> None:
    with open(other, "rb") as source:
        if not os.copy_file_range(source.fileno(), descriptor, 1 << 20):
            os.write(descriptor, DATA)


def opened(flags: int, change: Callable[[int, str], object]) -> Callable[[str, str], None]:
    def call(path: str, other: str) -> None:
        descriptor = os.open(path, flags)
        try:
            change(descriptor, other)
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    return call


# Each call gets the path of the protected file, and that of a live file on the same mount.
CALLS: dict[str, Callable[[str, str], object]] = {
    "write": opened(os.O_WRONLY, lambda descriptor, _: os.write(descriptor, DATA)),
    "append": opened(os.O_WRONLY | os.O_APPEND, lambda descriptor, _: os.write(descriptor, DATA)),
    "O_SYNC": opened(os.O_RDWR | os.O_SYNC, lambda descriptor, _: os.write(descriptor, DATA)),
    "O_TRUNC": opened(os.O_WRONLY | os.O_TRUNC, lambda *_: None),
    "O_TRUNC of a reader": opened(os.O_RDONLY | os.O_TRUNC, lambda *_: None),
    "ftruncate": opened(os.O_WRONLY, lambda descriptor, _: os.ftruncate(descriptor, 3)),
    "fallocate": opened(os.O_WRONLY, lambda descriptor, _: fallocate(descriptor, 0, 0, 4 << 20)),
    "hole": opened(
        os.O_WRONLY, lambda descriptor, _: fallocate(descriptor, FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE, 0, 9)
    ),
    "mmap": opened(os.O_RDWR, write_mapping),
    "copy_file_range": opened(os.O_WRONLY, copy_into),
    "truncate": lambda path, _: os.truncate(path, 3),
    "chmod": lambda path, _: os.chmod(path, 0o777),
    "chown": lambda path, _: os.chown(path, 1, 1),
    "utime": lambda path, _: os.utime(path, (1, 1)),
    "setxattr": lambda path, _: os.setxattr(path, "user.forbidden", DATA),
    "unlink": lambda path, _: os.unlink(path),
    "rename": lambda path, _: os.rename(path, f"{path}.new"),
    "rename to a live directory": lambda path, other: os.rename(path, f"{other}.new"),
    "rename from a live directory": lambda path, other: os.rename(other, f"{path}.new"),
    "link to a live directory": lambda path, other: os.link(path, f"{other}.new"),
    "link from a live directory": lambda path, other: os.link(other, f"{path}.new"),
    "create": lambda path, _: os.close(os.open(f"{path}.new", os.O_WRONLY | os.O_CREAT)),
    "mkdir": lambda path, _: os.mkdir(f"{path}.new"),
    "symlink": lambda path, _: os.symlink("target", f"{path}.new"),
    "mkfifo": lambda path, _: os.mkfifo(f"{path}.new"),
    "chmod of the directory": lambda path, _: os.chmod(os.path.dirname(path), 0o700),
}
COMMANDS = [
    "put - {path}",
    "put - {path}.new",
    "append {path}",
    "truncate {path} 3",
    "touch {path}",
    "rm {path}",
    "rm -r {directory}",
    "mkdir {path}.new",
    "cp {other} {path}.new",
    "mv {path} {other}.new",
    "mv {other} {path}.new",
    "ln {path} {other}.new",
    "ln -s target {path}.new",
    "snapshot create {directory} forbidden",
    "admin quota {directory} --bytes 1",
    "admin policy {directory} --trash off",
]


def try_call(name: str, path: str, other: str) -> None:
    CALLS[name](path, other)


def describe(path: str) -> dict[str, object]:
    """Everything about a file that a forbidden change could alter, except its times."""
    directory, status = os.path.dirname(path), os.stat(path)
    return {
        "bytes": read_path(path),
        "attributes": [status.st_uid, status.st_nlink, os.listxattr(path), stat.S_IMODE(os.stat(directory).st_mode)],
        "names": sorted(os.listdir(directory)),
    }


@dataclass(frozen=True)
class Snapshot:
    directory: str
    name: str
    contents: dict[File, bytes]

    def path_of(self, file: File) -> str:
        return f"{self.directory}/.snapshot/{self.name}/{file.name}"


class Forbidden:
    def __init__(self, programs: Programs) -> None:
        self.programs, self.world = programs, programs.world
        self._snapshots: list[Snapshot] = []
        self._numbers = itertools.count(1)

    def steps(self) -> dict[str, dict[Step, float]]:
        return {
            "snapshot": {self.take_snapshot: 1.5, self.change_snapshot: 6},
            "rights": {self.change_as_reader: 3, self.change_outside: 2},
        }

    def take_snapshot(self, rng: Random) -> None:
        world, directory = self.world, rng.choice(DIRECTORIES)
        if not (files := [file for file in world.files if file.directory == directory]):
            return
        if len(self._snapshots) == SNAPSHOTS_MAX:
            oldest = self._snapshots.pop(0)
            world.cluster.run("snapshot", "delete", oldest.directory, oldest.name)
        for file in files:
            world.take_turn(file, None)
        snapshot = Snapshot(directory, f"s{next(self._numbers)}", {file: file.contents.expected() for file in files})
        if world.command(None, "snapshot", "create", directory, snapshot.name):
            self._snapshots.append(snapshot)

    def change_snapshot(self, rng: Random) -> None:
        if not self._snapshots:
            return self.take_snapshot(rng)
        world, snapshot = self.world, rng.choice(self._snapshots)
        file = rng.choice(list(snapshot.contents))
        path, others = snapshot.path_of(file), [each for each in world.files if each.directory == snapshot.directory]
        if not others:
            return
        before = world.require("witness", file, describe, world.machines["witness"].local(path))
        if before["bytes"] != snapshot.contents[file]:
            raise Violation("a snapshot has wrong contents", path)
        if rng.random() < 0.8:
            self.call(rng, self.programs.some_machine(rng, path), file, path, rng.choice(others).path)
        else:
            self.command(rng, rng.choice([None, "limited"]), file, path, rng.choice(others).path)
        if world.require("witness", file, describe, world.machines["witness"].local(path)) != before:
            raise Violation(f"a snapshot is changed by {file.event}", path)
        self.check_live(file)

    def change_as_reader(self, rng: Random) -> None:
        if file := self.programs.some_file(rng, is_named=True):
            if rng.random() < 0.3:
                self.call(rng, "reader", file, file.path, file.path)
            else:
                self.command(rng, "reader", file, file.path, file.path)
            self.check_live(file)

    def change_outside(self, rng: Random) -> None:
        """A mount of the limited client has no name for files outside, so only commands can try this."""
        files = self.programs.named()
        if outside := [file for file in files if file.directory != INBOX]:
            file = rng.choice(outside)
            self.command(
                rng,
                "limited",
                file,
                file.path,
                rng.choice([each for each in files if each not in outside] or files).path,
            )
            self.check_live(file)

    def call(self, rng: Random, machine: str, file: File, path: str, other: str) -> None:
        name, local = rng.choice(list(CALLS)), self.world.machines[machine].local
        file.event = f"a forbidden {name}"
        if not isinstance(self.world.attempt(machine, file, try_call, name, local(path), local(other)), Failed):
            raise Violation(f"a forbidden {name} succeeds", f"{machine} has changed {path}")
        self.world.counts["forbidden changes"] += 1

    def command(self, rng: Random, client: str | None, file: File, path: str, other: str) -> None:
        form = rng.choice(COMMANDS)
        words = form.format(path=path, other=other, directory=os.path.dirname(path)).split()
        done = self.world.cluster.attempt(*(["--cluster", f"{client}.toml"] if client else []), *words, data=DATA)
        self.world.note(file, f"{client or 'admin'}: cairn {' '.join(words)}: {done.stderr.decode().strip()}")
        file.event = f"a forbidden cairn {form}"
        assert done.returncode != 2, f"the command line is wrong: {done.stderr.decode()}"
        if done.returncode == 0:
            raise Violation(f"{file.event} succeeds", f"{client or 'admin'} has changed {path}")
        self.world.counts["forbidden changes"] += 1

    def check_live(self, file: File) -> None:
        if file.directory and file in self.world.files:
            self.world.check(file)
        for directory in DIRECTORIES:
            self.world.check_names("witness", directory)
