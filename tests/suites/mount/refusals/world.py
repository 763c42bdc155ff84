"""A cluster with its machines and the model of its files. Each method makes calls, and judges their results.

Only one call runs at a time, and a machine changes a file only when the writes of others to it are confirmed or
have failed. So the model needs no clock. It waits only for attributes, which the manual allows to be late.
"""

import errno
import itertools
import os
import re
import stat
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import ParamSpec, TypeVar

from harness import Cluster, Violation
from harness.wire import Request
from machines import Failed, Machine, read, read_path
from model import Contents, File, Handle, Version, Write, names_of

P = ParamSpec("P")
T = TypeVar("T")

BUCKET = "/data"
# The limited client has only the first directory. The last one has chunks of 1 MiB.
DIRECTORIES = INBOX, _, SMALL_CHUNKS = [f"{BUCKET}/{name}" for name in ("inbox", "home", "chunks")]
# Programs on these machines change files. The others are `reader`, a read-only client, and `witness`.
WRITERS = ["a", "b", "limited"]
# A store needs 128 MiB for itself and for the next chunk, so this leaves 32 MiB for files.
CAPACITY_BYTES = 160 << 20
# Writes within 20 ms after the creation or truncation of a file keep its time, as with the coarse clock of a kernel.
TICK_SECONDS = 0.025
# What commands print instead of an error number.
MESSAGES = {errno.ENOSPC: "no space left|have space for a chunk", errno.EDQUOT: "quota"}


@dataclass(frozen=True)
class Settings:
    """What is the same in all rounds."""

    # `default`, `strict` or `write-behind`.
    mode: str
    chunkservers: int
    # Seconds after which a call counts as hung, and an attribute as wrong.
    patience: float


@dataclass(frozen=True)
class Entry:
    """A line of the history, and the file that it concerns, unless it concerns all."""

    file: File | None
    text: str


def brief(value: object) -> str:
    if isinstance(value, bytes):
        return f"<{len(value)} bytes>"
    return re.sub(r"^/.*/mnt\d+/", "", value) if isinstance(value, str) else f"{value!r:.60}"


class World:
    def __init__(self, home: Path, settings: Settings, counts: Counter[str]) -> None:
        self.cluster, self.settings, self.counts = Cluster(home), settings, counts
        self.machines: dict[str, Machine] = {}
        self.files: list[File] = []
        self.history: list[Entry] = []
        # The errors with which any change may be refused. The masters learn late of free space, so these never end.
        self.refusals: set[int] = set()

    def start(self, is_small: bool) -> None:
        cluster, servers = self.cluster, str(self.settings.chunkservers)
        sizes = ["--masters", "1", "--chunkservers", servers, "--segment-bytes", "16MiB", "--log-segment-bytes", "8MiB"]
        cluster.start(sizes=sizes)
        if is_small:
            cluster.run("down", "--dir", cluster.dir)
            for config in cluster.dir.glob("cs*/config.toml"):
                config.write_text(f"{config.read_text()}capacity_bytes = {CAPACITY_BYTES}\n")
            cluster.start(sizes=[])
            self.refusals.add(errno.ENOSPC)
        cluster.run("mkdir", BUCKET, *DIRECTORIES)
        cluster.run("admin", "policy", SMALL_CHUNKS, "--chunk-mib", "1")
        cluster.run("admin", "client", "add", "limited", "--path", INBOX)
        cluster.run("admin", "client", "add", "reader", "--read-only")
        options = [] if self.settings.mode == "default" else [f"--{self.settings.mode}"]
        for name in [*WRITERS, "reader", "witness"]:
            root, client = INBOX if name == "limited" else BUCKET, name if name in ("limited", "reader") else None
            self.machines[name] = Machine(cluster, root, options * (name in WRITERS), client, self.settings.patience)

    def stop(self) -> None:
        try:
            for machine in self.machines.values():
                machine.kill()
        finally:
            self.cluster.stop()

    # --- calls -------------------------------------------------------------------------------------------------

    def note(self, file: File | None, text: str) -> None:
        self.history.append(Entry(file, text))

    def attempt(
        self, machine: str, file: File | None, function: Callable[P, T], *args: P.args, **keywords: P.kwargs
    ) -> T | Failed:
        """Makes a call, and records it."""
        text = f"{machine}: {function.__name__}({', '.join(map(brief, args))})"
        self.note(file, text)
        result = self.machines[machine].call(function, *args, **keywords)
        self.history[-1] = Entry(file, text if result is None else f"{text} = {brief(result)}")
        self.counts[repr(result) if isinstance(result, Failed) else "successful calls"] += 1
        return result

    def judge(self, result: object, allowed: set[int], call: str, file: File | None) -> None:
        if isinstance(result, Failed) and result.error not in allowed:
            after = f" after {file.event}" if file else ""
            raise Violation(f"{call} fails with {result}{after}", f"the errors with a cause are {names_of(allowed)}")

    def change(
        self, machine: str, file: File, function: Callable[P, T], *args: P.args, **keywords: P.kwargs
    ) -> T | Failed:
        """Makes a call that may be refused."""
        result = self.attempt(machine, file, function, *args, **keywords)
        self.judge(result, self.refusals | file.excuses.get(machine, set()), function.__name__, file)
        if isinstance(result, Failed):
            file.event = f"a failed {function.__name__}"
        return result

    def require(
        self, machine: str, file: File | None, function: Callable[P, T], *args: P.args, **keywords: P.kwargs
    ) -> T:
        """Makes a call that must succeed."""
        result = self.attempt(machine, file, function, *args, **keywords)
        self.judge(result, set(), function.__name__, file)
        assert not isinstance(result, Failed)
        return result

    def command(self, file: File | None, *words: str, data: bytes = b"") -> bool:
        """Runs a command that may be refused. Returns whether it has succeeded."""
        done = self.cluster.attempt(*words, data=data)
        said = done.stderr.decode().strip()
        self.note(file, f"cairn {' '.join(words)} {brief(data) if data else ''} {said}".strip())
        if done.returncode and not any(re.search(MESSAGES[error], said) for error in self.refusals):
            raise Violation(f"cairn {words[0]} fails without a cause", said)
        self.counts["refused commands" if done.returncode else "successful commands"] += 1
        if done.returncode and file:
            file.event = f"a failed cairn {words[0]}"
        return done.returncode == 0

    # --- handles -----------------------------------------------------------------------------------------------

    def open(self, machine: str, file: File, flags: int) -> Handle | None:
        descriptor = self.change(machine, file, os.open, self.machines[machine].local(file.path), flags, 0o644)
        if isinstance(descriptor, Failed):
            return None
        file.handles.append(Handle(machine, descriptor, flags, file.contents.writer in (None, machine)))
        return file.handles[-1]

    def is_current(self, handle: Handle) -> bool:
        return handle.is_current or self.settings.mode == "strict"

    def write(self, file: File, handle: Handle, offset: int, data: bytes) -> None:
        """Writes at `offset`, which must be the end if the handle appends."""
        appends, syncs = handle.flags & os.O_APPEND, handle.flags & os.O_SYNC or self.settings.mode == "strict"
        result = self.change(handle.machine, file, os.pwrite, handle.descriptor, data, offset)
        written = 0 if isinstance(result, Failed) else result
        if written:
            file.contents.add(Write(handle, offset, data[:written], is_confirmed=bool(appends or syncs)))
            file.on_change(handle.machine, "an append" if appends else "a write")
        if not isinstance(result, Failed) or appends or not syncs:
            return
        if file.contents.writer:
            # The call includes an `fsync`, whose error can be that of an earlier write.
            file.contents.add(Write(handle, offset, data))
            file.awaits_fsync = False
            self.recover(file)
        elif result.error in self.refusals:
            self.find_first_part(file, Write(handle, offset, data))

    def find_first_part(self, file: File, refused: Write) -> None:
        """A write that includes an `fsync` fails like one: a full store can refuse it after it has taken the first part."""
        if not file.directory:
            file.contents.add(refused)
            return self.recover(file)
        found = self.require("witness", file, read_path, self.machines["witness"].local(file.path))
        pairs = zip(refused.data, found[refused.offset :], strict=False)
        stored = sum(1 for _ in itertools.takewhile(lambda pair: pair[0] == pair[1], pairs))
        if found != file.contents.expected() and 0 < stored < len(refused.data):
            self.counts["writes refused in part"] += 1
            file.contents.add(Write(refused.handle, refused.offset, refused.data[:stored], is_confirmed=True))
            # The kernel of the writer does not know of these bytes either.
            file.on_change(None, "a write that was refused in part")
        self.compare(file, found, "another machine")

    def sync(self, file: File, handle: Handle) -> bool:
        """`fsync` answers for the writes of all handles on its machine, also for those of a crashed worker."""
        has_failed = isinstance(self.change(handle.machine, file, os.fsync, handle.descriptor), Failed)
        if file.contents.writer == handle.machine:
            if has_failed:
                file.awaits_fsync = False
                self.recover(file)
            else:
                self.confirm(file)
        return not has_failed

    def confirm(self, file: File) -> None:
        file.contents.confirm()
        if file.awaits_fsync:
            file.awaits_fsync, file.event = False, "a crash of the worker and a successful fsync"

    def close(self, file: File, handle: Handle) -> None:
        """`close` answers for the writes of its handle."""
        if not self.release(file, handle) and file.contents.writer == handle.machine:
            self.recover(file)
        elif not file.handles_on(handle.machine) and handle.machine in file.excuses:
            self.clear_errors(file, handle.machine)
        if not file.directory and not file.handles and file in self.files:
            self.files.remove(file)

    def release(self, file: File, handle: Handle) -> bool:
        file.handles.remove(handle)
        if isinstance(self.change(handle.machine, file, os.close, handle.descriptor), Failed):
            return False
        file.contents.confirm(only=handle)
        file.awaits_fsync &= file.contents.writer is not None
        return True

    def close_all(self, file: File, keep: Callable[[Handle], bool] = lambda _: False) -> None:
        while handles := [handle for handle in file.handles if not keep(handle)]:
            self.close(file, handles[0])

    def take_turn(self, file: File, machine: str | None) -> None:
        """Has the unconfirmed writes of other machines confirmed or reported as failed. That can close handles."""
        writer = file.contents.writer
        if writer and writer != machine:
            self.sync(file, file.handles_on(writer)[0])

    def recover(self, file: File) -> None:
        """Unconfirmed writes may have failed. Closes the file on their machine, and learns what is left of them."""
        machine = file.contents.writer
        assert machine, "there are unconfirmed writes"
        self.counts["late failures"] += 1
        for handle in file.handles_on(machine):
            # An error is reported only once, so the success of this call confirms nothing.
            file.handles.remove(handle)
            self.change(machine, file, os.close, handle.descriptor)
        self.clear_errors(file, machine)
        if file.directory:
            self.adopt(file, self.require("witness", file, read_path, self.machines["witness"].local(file.path)))
        else:
            file.contents = Contents()
            self.files.remove(file)

    def clear_errors(self, file: File, machine: str) -> None:
        """A machine that has closed a file can use it again, at the latest when an `fsync` has returned its error."""
        if file.directory and self.machines[machine].reaches(file.path):
            path = self.machines[machine].local(file.path)
            descriptor = self.open_after_close(file, machine, path)
            if isinstance(self.change(machine, file, os.fsync, descriptor), Failed):
                self.require(machine, file, os.fsync, descriptor)
            elif file.awaits_fsync and file.contents.writer == machine:
                self.confirm(file)
            self.require(machine, file, os.close, descriptor)
            file.excuses.pop(machine, None)
        file.awaits_fsync &= file.contents.writer not in (None, machine)

    def open_after_close(self, file: File, machine: str, path: str) -> int:
        """The kernel releases a handle some time after `close`. Until then, a file with lost data cannot be opened."""
        end = time.monotonic() + self.settings.patience
        while isinstance(descriptor := self.change(machine, file, os.open, path, os.O_RDWR), Failed):
            if time.monotonic() > end:
                raise Violation("a closed file cannot be opened again", repr(descriptor))
            time.sleep(0.2)
        return descriptor

    # --- checks ------------------------------------------------------------------------------------------------

    def compare(self, file: File, found: bytes, reader: str) -> None:
        if objection := file.contents.objection(found):
            raise Violation(f"wrong contents after {file.event}", f"{reader} reads {file.name}, and {objection}")

    def adopt(self, file: File, found: bytes) -> None:
        """Whatever is left of failed writes must stay as it is."""
        self.compare(file, found, "another machine")
        file.contents = Contents(found)
        file.on_change(None, file.event)

    def read(self, file: File, handle: Handle, drops_pages: bool) -> None:
        found = self.attempt(handle.machine, file, read, handle.descriptor, drops_pages)
        # A read sends collected writes first, and can so meet their refusal.
        late = self.refusals if file.contents.writer == handle.machine else set()
        self.judge(found, late | file.excuses.get(handle.machine, set()), "read", file)
        if not isinstance(found, Failed):
            self.compare(file, found, handle.machine)
            if file.contents.writer == handle.machine and found != file.contents.expected() and self.sync(file, handle):
                raise Violation("a write is missing, but fsync succeeds", f"{file.name} after {file.event}")

    def check(self, file: File) -> None:
        """Compares a file with the model, on another machine and at the S3 gateway."""
        path = self.machines["witness"].local(file.path)
        if file.contents.writer:
            return self.compare(file, self.require("witness", file, read_path, path), "another machine")
        end = time.monotonic() + self.settings.patience
        while stale := self.stale_attribute(file, path):
            if time.monotonic() > end:
                raise Violation(f"{stale} after {file.event}", file.name)
            del self.history[-3:]
            time.sleep(0.2)
        self.compare(file, self.require("witness", file, read_path, path), "another machine")
        self.counts["checks"] += 1

    def stale_attribute(self, file: File, path: str) -> str | None:
        answer = Request(self.cluster.url, self.cluster.key, "GET", file.path).send()
        self.note(file, f"S3: GET {file.path} = {answer.status}, {brief(answer.body)}, {answer.headers['etag']}")
        if answer.status != 200:
            raise Violation(f"a get fails with {answer.status} after {file.event}", answer.body.decode())
        self.compare(file, answer.body, "the gateway")
        status = self.require("witness", file, os.stat, path)
        self.note(file, f"its time is {status.st_mtime_ns}, and its mode {stat.S_IMODE(status.st_mode):o}")
        now = Version(answer.body, answer.headers["etag"], status.st_mtime_ns)
        stale = now.objection(file.seen, file.may_lack_report) if file.seen else None
        if status.st_size != len(now.data):
            stale = "stat shows a wrong length"
        if file.mode not in (None, stat.S_IMODE(status.st_mode)):
            stale = "the mode is wrong"
        if not stale:
            if not file.seen or file.seen.mtime_ns != now.mtime_ns:
                time.sleep(TICK_SECONDS)
            file.seen = now
            file.may_lack_report &= bool(file.excuses)
        # Attributes must be up to date only when the writers have closed the file.
        return None if any(handle.flags & os.O_RDWR for handle in file.handles) else stale

    def check_names(self, machine: str, directory: str) -> None:
        found = set(self.require(machine, None, os.listdir, self.machines[machine].local(directory)))
        self.history.pop()
        wanted = {file.name for file in self.files if file.directory == directory}
        if found != wanted:
            raise Violation(
                "wrong names", f"{machine} lists {sorted(found)} in {directory} instead of {sorted(wanted)}"
            )
