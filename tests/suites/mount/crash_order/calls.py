"""The random programs of run.py: their system calls, and the tree of names that these make."""

import dataclasses
import math
import os
import random
import time
from collections.abc import Callable

ENTRIES_MAX = 300
HANDLES_MAX = 3
# Written bytes are parts of this, so that the log only needs their place.
POOL = random.Random(0).randbytes(4 << 20)


@dataclasses.dataclass(frozen=True)
class Piece:
    """Bytes that were written to a file."""

    offset: int
    start: int
    length: int


@dataclasses.dataclass
class Call:
    """A system call. `file` is the number of the call that created the file."""

    what: str
    path: str = ""
    to: str = ""
    file: int = -1
    mode: int = 0
    piece: Piece | None = None
    begun: float = math.inf
    returned: float = math.inf

    def __str__(self) -> str:
        words = [self.what, self.path, self.to]
        if self.what in ("create", "mkdir", "chmod"):
            words.append(f"{self.mode:o}")
        if self.piece:
            words.append(f"{self.piece.length} bytes at {self.piece.offset}")
        if self.returned == math.inf:
            words.append("(has not returned)")
        return " ".join(word for word in words if word)


class Tree:
    """The names after some calls. A file, directory or link is known by the number of the call that created it."""

    def __init__(self) -> None:
        self.nodes: dict[str, int] = {}
        self.paths: dict[int, str] = {}
        self.directories: set[int] = set()

    def is_directory(self, path: str) -> bool:
        return path == "" or self.nodes[path] in self.directories

    def below(self, path: str) -> list[str]:
        return [name for name in self.nodes if name.startswith(path + "/")]

    def set(self, path: str, node: int) -> None:
        replaced = self.nodes.get(path)
        if replaced is not None:
            del self.paths[replaced]
        self.nodes[path], self.paths[node] = node, path

    def remove(self, path: str) -> int:
        node = self.nodes.pop(path)
        del self.paths[node]
        return node

    def apply(self, number: int, call: Call) -> list[str]:
        """Makes the call's change, and returns the paths for which something may have changed."""
        match call.what:
            case "create" | "mkdir" | "symlink":
                if call.what == "mkdir":
                    self.directories.add(number)
                self.set(call.path, number)
            case "unlink" | "rmdir":
                self.remove(call.path)
            case "rename":
                changed = [call.path, call.to]
                for path in [call.path, *self.below(call.path)]:
                    to = call.to + path[len(call.path) :]
                    self.set(to, self.remove(path))
                    changed += [path, to]
                return changed
            case _:
                return [self.paths[call.file]] if call.file in self.paths else []
        return [call.path]


def is_below(path: str, directory: str) -> bool:
    return path == directory or path.startswith(directory + "/")


class Program:
    """One program: a random sequence of calls in a directory of its own."""

    def __init__(self, directory: str, seed: str) -> None:
        self.directory, self.rng = directory, random.Random(seed)
        self.tree, self.calls = Tree(), list[Call]()
        self.handles: dict[int, int] = {}
        self.lengths: dict[int, int] = {}
        self.failed: OSError | None = None
        os.mkdir(directory)

    def full(self, path: str) -> str:
        return os.path.join(self.directory, path) if path else self.directory

    def run(self, is_over: Callable[[], bool]) -> None:
        try:
            while not is_over():
                call = self.some_call()
                if call:
                    self.make(call)
        except OSError as e:
            self.failed = e
        for handle in self.handles.values():
            try:
                os.close(handle)
            except OSError:
                pass  # Its mount is gone.
        self.handles.clear()

    def make(self, call: Call) -> None:
        """Makes a call, with a note before and after it."""
        number = len(self.calls)
        self.calls.append(call)
        call.begun = time.monotonic()
        self.system_call(number, call)
        call.returned = time.monotonic()
        self.tree.apply(number, call)

    def system_call(self, number: int, call: Call) -> None:
        path = self.full(call.path)
        match call.what:
            case "create":
                self.handles[number] = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, call.mode)
                self.lengths[number] = 0
            case "open":
                self.handles[call.file] = os.open(path, os.O_WRONLY)
            case "empty":
                self.handles[call.file] = os.open(path, os.O_WRONLY | os.O_TRUNC)
                self.lengths[call.file] = 0
            case "write" if call.piece:
                piece = call.piece
                data = POOL[piece.start : piece.start + piece.length]
                if os.pwrite(self.handles[call.file], data, piece.offset) != piece.length:
                    raise OSError(0, "wrote less")
                self.lengths[call.file] = max(self.lengths[call.file], piece.offset + piece.length)
            case "close":
                os.close(self.handles.pop(call.file))
            case "fsync":
                os.fsync(self.handles[call.file])
            case "fsync-directory":
                handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
                try:
                    os.fsync(handle)
                finally:
                    os.close(handle)
            case "mkdir":
                os.mkdir(path, call.mode)
            case "symlink":
                os.symlink(call.to, path)
            case "rename":
                os.rename(path, self.full(call.to))
            case "chmod":
                os.chmod(path, call.mode)
            case "unlink":
                os.unlink(path)
            case "rmdir":
                os.rmdir(path)

    def some_call(self) -> Call | None:
        """A random call that must succeed, or nothing if the one that was drawn is not possible."""
        if self.handles and self.rng.random() < 0.55:
            return self.some_call_of_handle(self.rng.choice(list(self.handles)))
        directories = ["", *(path for path in self.tree.nodes if self.tree.is_directory(path))]
        new = os.path.join(self.rng.choice(directories), f"n{len(self.calls)}")
        has_room = len(self.tree.nodes) < ENTRIES_MAX
        weights: dict[str, float] = {"create": 8, "mkdir": 2, "symlink": 1} if has_room else {}
        if self.tree.nodes:
            weights |= {"rename": 5, "chmod": 2, "open": 1, "remove": 3 if has_room else 20, "fsync-directory": 0.03}
        what = self.rng.choices(list(weights), list(weights.values()))[0]
        if what in ("create", "mkdir"):
            if what == "create" and len(self.handles) >= HANDLES_MAX:
                return None
            return Call(what, new, mode=self.rng.choice([0o755, 0o700, 0o750] if what == "mkdir" else [0o644, 0o600, 0o755]))
        if what == "symlink":
            return Call(what, new, to=self.rng.choice(["a", "../b", "/" + "c" * 100]))
        if what == "fsync-directory":
            return Call(what, self.rng.choice(directories))
        # Often the newest entry, as if a program replaced a file by a new one.
        paths = list(self.tree.nodes)
        path = paths[-1] if self.rng.random() < 0.3 else self.rng.choice(paths)
        return self.some_call_of_entry(what, path, new)

    def some_call_of_handle(self, file: int) -> Call:
        what = self.rng.choices(["write", "close", "fsync"], [5, 5, 0.1])[0]
        if what != "write":
            return Call(what, file=file)
        # A few files become larger than 1 MiB.
        length = self.rng.choices([1, 100, 3000, 4096, 20_000, 200_000, 1_100_000], [10, 30, 30, 10, 10, 2, 0.3])[0]
        offset = self.lengths[file] if self.rng.random() < 0.8 else self.rng.randrange(self.lengths[file] + 1)
        return Call(what, file=file, piece=Piece(offset, self.rng.randrange(len(POOL) - length), length))

    def some_call_of_entry(self, what: str, path: str, new: str) -> Call | None:
        node = self.tree.nodes[path]
        is_directory, is_file = self.tree.is_directory(path), node in self.lengths
        if what == "open":
            if not is_file or node in self.handles or len(self.handles) >= HANDLES_MAX:
                return None
            return Call(self.rng.choice(["open", "empty"]), path, file=node)
        if what == "chmod":
            mode = self.rng.choice([0o700, 0o711, 0o755])
            return Call(what, path, file=node, mode=mode) if is_directory or is_file else None
        if what == "remove":
            if is_directory:
                return None if self.tree.below(path) else Call("rmdir", path)
            return Call("unlink", path)
        to = new
        if not is_directory and self.rng.random() < 0.4:
            to = self.rng.choice([other for other in self.tree.nodes if not self.tree.is_directory(other)])
        return None if is_below(to, path) else Call("rename", path, to, file=node)
