"""Random changes of a directory on a mount, which keep it small."""

import itertools
import os
import random
import shutil
import stat
import subprocess
from pathlib import Path

from trees import MIB, walk
from verdicts import Record

NAMES_MAX = 14
BYTES_MAX = 4 * MIB
LARGE_SHARE = 0.04
# Each change is a method of this name.
OF_DIRECTORIES = ["create", "create", "create", "make_directory", "symlink", "replace_directory", "move"]
OF_FILES = ["overwrite", "append", "truncate", "punch", "link", "replace", "move", "set_attributes", "remove"]


def write_at(file: Path, offset: int, data: bytes) -> None:
    with open(os.open(file, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as out:
        out.seek(offset)
        out.write(data)
        out.flush()
        os.fsync(out)


class Changes:
    def __init__(self, rng: random.Random, record: Record) -> None:
        self._rng, self._record = rng, record
        self._numbers = itertools.count(1)
        # The directories of the tree that is being changed, with its top first.
        self._directories: list[Path] = []

    def make(self, top: Path) -> None:
        self._trim(top)
        done = []
        for _ in range(self._rng.randint(1, 5)):
            found = [(path, path.lstat()) for path in walk(top)]
            self._directories = [path for path, status in found if stat.S_ISDIR(status.st_mode)]
            files = [path for path, status in found if stat.S_ISREG(status.st_mode)]
            is_of_file = files and self._rng.random() < 0.65
            kinds, paths = (OF_FILES, files) if is_of_file else (OF_DIRECTORIES, self._directories)
            kind, path = self._rng.choice(kinds), self._rng.choice(paths)
            getattr(self, kind)(path)
            done.append(f"{kind} {path.relative_to(top)}")
        self._record.note(f"{top.parent.name}: {', '.join(done)}")

    def add(self, directory: Path, size: int) -> Path:
        """Writes a new file that cannot be compressed."""
        file = self._new_name(directory)
        write_at(file, 0, self._rng.randbytes(size))
        return file

    def _trim(self, top: Path) -> None:
        while True:
            found = [(path, path.lstat()) for path in walk(top)][1:]
            sizes = {path: status.st_size for path, status in found if stat.S_ISREG(status.st_mode)}
            if sum(sizes.values()) > BYTES_MAX:
                self.remove(max(sizes, key=sizes.__getitem__))
            elif len(found) > NAMES_MAX:
                self.remove(self._rng.choice(found)[0])
            else:
                return

    def _new_name(self, directory: Path) -> Path:
        return directory / f"{self._rng.choice(['a', 'm', 'z', 'ä b'])}{next(self._numbers)}"

    def _size(self) -> int:
        if self._rng.random() < LARGE_SHARE:
            return self._rng.randint(2 * MIB, 4 * MIB)
        return int(2 ** self._rng.uniform(0, 19))

    def _offset(self, file: Path) -> int:
        return self._rng.randint(0, file.stat().st_size)

    def create(self, directory: Path) -> None:
        self.add(directory, self._size() - 1)

    def make_directory(self, parent: Path) -> None:
        directory = self._new_name(parent)
        directory.mkdir()
        self.create(directory)

    def symlink(self, directory: Path) -> None:
        self._new_name(directory).symlink_to(self._new_name(Path("nowhere")))

    def replace_directory(self, directory: Path) -> None:
        """The new one takes over some entries of the old one."""
        if directory == self._directories[0]:
            self.make_directory(directory)
            return
        old = directory.rename(self._new_name(directory.parent))
        directory.mkdir()
        for entry in sorted(old.iterdir())[::2]:
            entry.rename(directory / entry.name)
        self.remove(old)

    def move(self, path: Path) -> None:
        if outside := [it for it in self._directories if not it.is_relative_to(path)]:
            path.rename(self._new_name(self._rng.choice(outside)))
        else:
            self.make_directory(path)

    def overwrite(self, file: Path) -> None:
        """Sometimes the time is set back, so that only the data shows the change."""
        before = file.stat()
        write_at(file, self._offset(file), self._rng.randbytes(self._size() + 8))
        if self._rng.random() < 0.3:
            os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))

    def append(self, file: Path) -> None:
        hole = self._rng.choice([0, 0, self._size()])
        write_at(file, file.stat().st_size + hole, self._rng.randbytes(self._size()))

    def truncate(self, file: Path) -> None:
        os.truncate(file, self._offset(file) + self._rng.choice([0, self._size()]))

    def punch(self, file: Path) -> None:
        span = [f"--offset={self._offset(file)}", f"--length={self._size()}"]
        subprocess.run(["fallocate", "--punch-hole", *span, file], check=True)

    def link(self, file: Path) -> None:
        self._new_name(self._rng.choice(self._directories)).hardlink_to(file)

    def replace(self, file: Path) -> None:
        self.add(file.parent, self._size()).rename(file)

    def set_attributes(self, file: Path) -> None:
        path = self._rng.choice([file, file.parent])
        os.chown(path, self._rng.randrange(3), self._rng.randrange(3))
        path.chmod(0o700 | self._rng.randrange(0o100))
        os.setxattr(path, f"user.{self._rng.randrange(2)}", self._rng.randbytes(8))

    def remove(self, path: Path) -> None:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
