"""What a file may contain, given the results of the calls that have changed it. This module does no I/O."""

import errno
from dataclasses import dataclass, field
from itertools import pairwise


def names_of(errors: set[int]) -> str:
    return ", ".join(sorted(errno.errorcode[error] for error in errors)) or "none"


@dataclass(eq=False)
class Handle:
    """An open file of the program on a machine."""

    machine: str
    descriptor: int
    flags: int
    # Whether it must show the latest contents. That ends when another machine changes the file.
    is_current: bool


@dataclass
class Write:
    """A write that has returned. Until it is confirmed, it can still fail, as a whole or in part."""

    handle: Handle
    offset: int
    data: bytes
    is_confirmed: bool = False

    @property
    def end(self) -> int:
        return self.offset + len(self.data) if self.data else 0

    def apply_to(self, contents: bytearray) -> None:
        contents.extend(bytes(max(0, self.end - len(contents))))
        contents[self.offset : self.offset + len(self.data)] = self.data


class Contents:
    """Certain bytes, and on top of them the writes since the first unconfirmed one. These are all of one machine."""

    def __init__(self, data: bytes = b"") -> None:
        self._base, self._writes = bytearray(data), list[Write]()

    @property
    def writer(self) -> str | None:
        """The machine that has unconfirmed writes."""
        return self._writes[0].handle.machine if self._writes else None

    @property
    def length(self) -> int:
        """The length if no write fails."""
        return max([len(self._base), *(write.end for write in self._writes)])

    @property
    def least_length(self) -> int:
        return max([len(self._base), *(write.end for write in self._writes if write.is_confirmed)])

    def expected(self) -> bytes:
        """The bytes if no write fails."""
        contents = bytearray(self._base)
        for write in self._writes:
            write.apply_to(contents)
        return bytes(contents)

    def add(self, write: Write) -> None:
        assert self.writer in (None, write.handle.machine), "machines take turns"
        self._writes.append(write)
        self._fold()

    def confirm(self, only: Handle | None = None) -> None:
        """Confirms all writes, or those of one handle."""
        for write in self._writes:
            write.is_confirmed |= only in (None, write.handle)
        self._fold()

    def _fold(self) -> None:
        while self._writes and self._writes[0].is_confirmed:
            self._writes.pop(0).apply_to(self._base)

    def truncate(self, length: int) -> None:
        self._base = self._base[:length].ljust(length, b"\0")
        for write in self._writes:
            write.data = write.data[: max(0, length - write.offset)]

    def objection(self, found: bytes) -> str | None:
        """Says why no failure of unconfirmed writes explains these bytes, or returns nothing."""
        least, most = self.least_length, self.length
        if not least <= len(found) <= most:
            return f"it has {len(found)} bytes instead of {least}" + f" to {most}" * (least < most)
        base = bytes(self._base).ljust(len(found), b"\0")
        edges = {0, len(found), *(min(at, len(found)) for write in self._writes for at in (write.offset, write.end))}
        for start, end in pairwise(sorted(edges)):
            choices = [base[start:end]]
            for write in self._writes:
                if write.offset <= start and end <= write.end:
                    part = write.data[start - write.offset : end - write.offset]
                    choices = [part] if write.is_confirmed else [*choices, part]
            if found[start:end] not in choices:
                for at, (byte, *allowed) in enumerate(zip(found[start:end], *choices, strict=True), start):
                    if byte not in allowed:
                        return f"byte {at} is {byte} instead of {' or '.join(map(str, allowed))}"
        return None


@dataclass(frozen=True)
class Version:
    """What other machines have seen of a file."""

    data: bytes
    etag: str
    mtime_ns: int

    def objection(self, earlier: "Version", may_lack_report: bool) -> str | None:
        """Only the report of its writer changes the time of a file that has grown (docs/design/client.md)."""
        if self.data != earlier.data and self.etag == earlier.etag:
            return "new bytes have the old ETag"
        has_grown = len(self.data) > len(earlier.data)
        if self.data != earlier.data and self.mtime_ns == earlier.mtime_ns and not (has_grown and may_lack_report):
            return "new bytes have the old time"
        return None


@dataclass(eq=False)
class File:
    # The label of the file in the history. It stays the same when the file is moved.
    name: str
    # The directory is `None` once the file is deleted.
    directory: str | None
    contents: Contents = field(default_factory=Contents)
    handles: list[Handle] = field(default_factory=list)
    # The mode is `None` while it is unknown.
    mode: int | None = None
    seen: Version | None = None
    # For some machines, the errors that their calls may return until they have closed the file.
    excuses: dict[str, set[int]] = field(default_factory=dict)
    # Whether a worker has crashed with unconfirmed writes, and no `fsync` has answered for them yet.
    awaits_fsync: bool = False
    # Whether a writer has crashed or lost its rights, so that the masters may never hear of its writes.
    may_lack_report: bool = False
    # The last thing that has happened to the file. It tells kinds of violations apart.
    event: str = "its creation"

    @property
    def path(self) -> str:
        assert self.directory, "a deleted file has no path"
        return f"{self.directory}/{self.name}"

    def handles_on(self, machine: str) -> list[Handle]:
        return [handle for handle in self.handles if handle.machine == machine]

    def on_change(self, machine: str | None, event: str) -> None:
        """Records that a machine or a command has changed the bytes."""
        self.event = event
        for handle in self.handles:
            handle.is_current &= handle.machine == machine
