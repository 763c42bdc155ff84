"""The comparison of run.py: whether one moment explains all that is left after a crash."""

import bisect
import dataclasses
import functools
import math
import os
import stat
from collections.abc import Sequence

from calls import POOL, Call, Piece, Program, Tree


@dataclasses.dataclass
class File:
    """All states that a file, directory or link has had. Numbers are those of the first state k that has them."""

    kind: int
    target: str = ""
    modes: list[tuple[int, int]] = dataclasses.field(default_factory=list)
    versions: list[tuple[int, tuple[Piece, ...]]] = dataclasses.field(default_factory=list)
    # Since when the file is open for writing (True) or closed.
    opened: list[tuple[int, bool]] = dataclasses.field(default_factory=list)
    # States in which a close or fsync had returned.
    settled: list[int] = dataclasses.field(default_factory=list)


def at(states: Sequence[tuple[int, object]], k: int) -> int:
    """The index of the state that holds after the first k calls."""
    return bisect.bisect_right(states, k, key=lambda state: state[0]) - 1


def histories(calls: list[Call]) -> dict[int, File]:
    files: dict[int, File] = {}
    for k, call in enumerate(calls, 1):
        match call.what:
            case "create":
                files[k - 1] = File(stat.S_IFREG, modes=[(k, call.mode)], versions=[(k, ())], opened=[(k, True)])
            case "mkdir":
                files[k - 1] = File(stat.S_IFDIR, modes=[(k, call.mode)])
            case "symlink":
                files[k - 1] = File(stat.S_IFLNK, call.to)
            case "chmod":
                files[call.file].modes.append((k, call.mode))
            case "open" | "empty":
                files[call.file].opened.append((k, True))
                if call.what == "empty":
                    files[call.file].versions.append((k, ()))
            case "write" if call.piece:
                versions = files[call.file].versions
                versions.append((k, (*versions[-1][1], call.piece)))
            case "close" | "fsync" if call.returned < math.inf:
                files[call.file].settled.append(k)
                if call.what == "close":
                    files[call.file].opened.append((k, False))
    return files


def length_of(pieces: tuple[Piece, ...]) -> int:
    return max((piece.offset + piece.length for piece in pieces), default=0)


def bytes_of(pieces: tuple[Piece, ...]) -> bytes:
    data = bytearray(length_of(pieces))
    for piece in pieces:
        data[piece.offset : piece.offset + piece.length] = POOL[piece.start : piece.start + piece.length]
    return bytes(data)


def is_mix(data: bytes, versions: list[tuple[Piece, ...]]) -> bool:
    """Whether each byte is that of one of these versions, or zero where one of them ends before it."""
    if not min(map(length_of, versions)) <= len(data) <= max(map(length_of, versions)):
        return False
    whole = [bytes_of(pieces) for pieces in versions]
    whole.append(bytes(0))
    shortest = min(map(len, whole[:-1]))
    for start in range(0, len(data), 4096):
        block = data[start : start + 4096]
        if any(version[start : start + 4096] == block for version in whole):
            continue
        for n, byte in enumerate(block, start):
            if not (byte == 0 and n >= shortest) and all(version[n : n + 1] != bytes([byte]) for version in whole):
                return False
    return True


@dataclasses.dataclass
class Found:
    """A file, directory or link after the crash."""

    kind: int
    mode: int
    target: str = ""
    data: bytes = b""


def read_all(directory: str) -> dict[str, Found]:
    found: dict[str, Found] = {}
    waiting = [""]
    while waiting:
        above = waiting.pop()
        for entry in os.scandir(os.path.join(directory, above)):
            path, mode = os.path.join(above, entry.name), entry.stat(follow_symlinks=False).st_mode
            found[path] = Found(stat.S_IFMT(mode), stat.S_IMODE(mode))
            if stat.S_ISDIR(mode):
                waiting.append(path)
            elif stat.S_ISLNK(mode):
                found[path].target = os.readlink(entry.path)
            else:
                with open(entry.path, "rb") as file:
                    found[path].data = file.read()
    return found


@dataclasses.dataclass
class Fit:
    """The first k calls explain what is there, if the crash kept all changes until a moment in this range."""

    k: int
    start: float
    end: float


class Check:
    """Compares what was found with the tree after each call, at the paths that the call has changed."""

    def __init__(self, program: Program, names_only: bool) -> None:
        self.calls, self.names_only = program.calls, names_only
        self.name = os.path.basename(program.directory)
        self.files, self.found, self.tree = histories(program.calls), read_all(program.directory), Tree()
        self.last_equal = functools.cache(self.find_last_equal)
        self.is_mix = functools.cache(self.find_mix)

    def find_last_equal(self, node: int, path: str) -> int:
        """The last version that has the bytes that were found, or -1."""
        versions, data = self.files[node].versions, self.found[path].data
        for n in reversed(range(len(versions))):
            if length_of(versions[n][1]) == len(data) and bytes_of(versions[n][1]) == data:
                return n
        return -1

    def find_mix(self, node: int, path: str, first: int) -> bool:
        return is_mix(self.found[path].data, [pieces for _, pieces in self.files[node].versions[first:]])

    def difference(self, path: str, k: int) -> str | None:
        node, found = self.tree.nodes.get(path), self.found.get(path)
        if node is None:
            return f"{path} is there" if found else None
        if not found:
            return f"{path} is missing"
        file = self.files[node]
        if (found.kind, found.target) != (file.kind, file.target):
            return f"{path} is another file"
        if self.names_only or found.kind == stat.S_IFLNK:
            return None
        if all(mode != found.mode for _, mode in file.modes[at(file.modes, k) :]):
            return f"{path} has mode {found.mode:o}"
        return self.difference_of_bytes(path, node, k) if found.kind == stat.S_IFREG else None

    def difference_of_bytes(self, path: str, node: int, k: int) -> str | None:
        file, equal = self.files[node], self.last_equal(node, path)
        current = at(file.versions, k)
        if equal >= current:
            return None
        # Part of the bytes may be there if the file was open then, or when the mount was killed.
        if file.opened[at(file.opened, k)][1] or file.opened[-1][1]:
            settled = bisect.bisect_right(file.settled, k) - 1
            if self.is_mix(node, path, at(file.versions, file.settled[settled]) if settled >= 0 else 0):
                return None
        length, wanted = len(self.found[path].data), length_of(file.versions[current][1])
        if equal >= 0:
            return f"{path} has the {length} bytes of an earlier moment, and should have {wanted}"
        return f"{path} has {length} bytes that it never had, and should have {wanted}"

    def fits(self, earliest: float) -> list[Fit] | str:
        """All k that fit and keep what had returned at `earliest`, or why there is none."""
        wrong = {path: f"{path} is there" for path in self.found}
        fits = list[Fit]()
        best = (math.inf, 0, "", "")
        for k in range(len(self.calls) + 1):
            for path in self.tree.apply(k - 1, self.calls[k - 1]) if k else []:
                difference = self.difference(path, k)
                if difference:
                    wrong[path] = difference
                else:
                    wrong.pop(path, None)
            end = self.calls[k].returned if k < len(self.calls) else math.inf
            if end <= earliest:
                continue
            if not wrong:
                fits.append(Fit(k, self.calls[k - 1].begun if k else -math.inf, end))
            elif len(wrong) <= best[0]:
                best = (len(wrong), k, *next(iter(wrong.items())))
        return fits or self.explain(*best)

    def explain(self, count: float, k: int, path: str, difference: str) -> str:
        nearest = f"after {k} of {len(self.calls)} calls, with {count} wrong"
        lines = [f"{self.name}: no moment fits. Nearest is that {nearest}: {difference}"]
        file = self.files[node] if (node := last_node(self.calls, path)) >= 0 else None
        about = [n for n, call in enumerate(self.calls) if path in (call.path, call.to) or (file and call.file == node)]
        return "\n".join([*lines, *(f"    {n + 1}: {self.calls[n]}" for n in about[-4:])])


def last_node(calls: list[Call], path: str) -> int:
    """The file that had this path last, or -1."""
    for n, call in reversed(list(enumerate(calls))):
        if call.what == "rename" and call.to == path:
            return call.file
        if call.what in ("create", "mkdir", "symlink") and call.path == path:
            return n
    return -1


def promised(program: Program, names_only: bool) -> float:
    """The latest moment up to which a returned fsync has made all changes durable."""
    moment, changed = -math.inf, dict[int, float]()
    for number, call in enumerate(program.calls):
        if call.returned == math.inf:
            break
        match call.what:
            case "create" | "rename" | "chmod":
                changed[number if call.what == "create" else call.file] = call.returned
            case "fsync":
                # It need not wait for changes of other files that came after the last change of this one.
                moment = max(moment, changed[call.file])
            case "fsync-directory" if not names_only:
                moment = max(moment, call.begun)
    return moment


def verdict(programs: list[Program], limit: float, names_only: bool) -> tuple[bool, str]:
    """Whether one moment explains all that is there, and which one or why not."""
    last = max((call.returned for program in programs for call in program.calls if call.returned < math.inf), default=0.0)
    is_killed = any(program.failed for program in programs)
    earliest = max(last - (limit if is_killed else 0), *(promised(program, names_only) for program in programs))
    all_fits = list[list[Fit]]()
    for program in programs:
        fits = Check(program, names_only).fits(earliest)
        if isinstance(fits, str):
            return False, fits
        all_fits.append(fits)
    moment = earliest
    while True:
        # A call is missing although another one, which began after it had returned, is there.
        chosen = [next((fit for fit in fits if fit.end > moment), None) for fits in all_fits]
        if None in chosen:
            kept = [f"{fits[0].k} to {fits[-1].k}" for fits in all_fits]
            left = "; ".join(f"{calls} of {len(program.calls)}" for calls, program in zip(kept, programs, strict=True))
            return False, f"the order is right for each program, but not for all of them. Calls that are left: {left}"
        later = max(moment, *(fit.start for fit in chosen if fit))
        if later == moment:
            break
        moment = later
    calls = sum(len(program.calls) for program in programs)
    missing = calls - sum(fits[-1].k for fits in all_fits)
    return True, f"{calls} calls, of which the last {missing} are missing"
