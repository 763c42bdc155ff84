"""The steps of ordinary programs and commands. They do not know which troubles the cluster has."""

import itertools
import os
from collections.abc import Callable
from random import Random

from machines import FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, Failed, fallocate
from model import Contents, File, Handle, Write
from world import DIRECTORIES, WRITERS, World

FILES_MAX = 6
HANDLES_MAX = 4
MIB = 1 << 20
# No write begins behind this offset.
OFFSET_MAX = 2 * MIB + 100_000
FLAGS = {os.O_RDWR: 6, os.O_RDWR | os.O_APPEND: 3, os.O_RDWR | os.O_TRUNC: 2, os.O_RDWR | os.O_SYNC: 1, os.O_RDONLY: 1}

Step = Callable[[Random], None]


def some_data(rng: Random) -> bytes:
    return rng.randbytes(rng.choice([1, 10, 100, 100, 4096, 5000, 5000, 70_000, 300_000]))


def some_offset(rng: Random, length: int) -> int:
    """Mostly a place in the file. Some are far behind its end, or just before the end of a small chunk."""
    choices = {0: 5, rng.randrange(length + 1): 8, length: 5, length + 5000: 1, MIB - 50: 0.5, OFFSET_MAX: 0.5}
    return min(rng.choices(list(choices), list(choices.values()))[0], OFFSET_MAX)


class Programs:
    def __init__(self, world: World) -> None:
        self.world, self._numbers = world, itertools.count(1)

    def steps(self) -> dict[Step, float]:
        """How often each step is taken."""
        names: dict[Step, float] = {self.create: 5, self.rename: 2, self.delete: 1.5, self.chmod: 2, self.command: 2}
        data: dict[Step, float] = {self.write: 28, self.truncate: 6, self.allocate: 2, self.copy: 2}
        handles: dict[Step, float] = {self.open: 6, self.sync: 6, self.close: 10, self.read: 10}
        return names | data | handles | {self.look: 5, self.check: 12}

    # --- choices -----------------------------------------------------------------------------------------------

    def named(self) -> list[File]:
        return [file for file in self.world.files if file.directory]

    def some_machine(self, rng: Random, *paths: str) -> str:
        machines = self.world.machines
        return rng.choice([name for name in WRITERS if all(machines[name].reaches(path) for path in paths)])

    def some_file(self, rng: Random, is_named: bool = False) -> File | None:
        """Prefers the file of the last call, since faults need several calls in a row."""
        files = self.named() if is_named else self.world.files
        last = next((entry.file for entry in reversed(self.world.history) if entry.file), None)
        return last if last in files and rng.random() < 0.6 else rng.choice(files) if files else None

    def writable(self, rng: Random, file: File, machine: str | None = None) -> Handle | None:
        """An old or a new handle whose machine may change the file now."""
        handles = [h for h in file.handles if h.flags & os.O_RDWR and machine in (None, h.machine)]
        if handles:
            handle: Handle | None = rng.choice(handles)
        elif file.directory and (not machine or self.world.machines[machine].reaches(file.path)):
            handle = self.open_on(machine or self.some_machine(rng, file.path), file, os.O_RDWR)
        else:
            return None
        if handle:
            self.world.take_turn(file, handle.machine)
        return handle if handle in file.handles else None

    def has_certain_length(self, file: File, handle: Handle) -> bool:
        if file.contents.least_length != file.contents.length:
            self.world.take_turn(file, None)
        return handle in file.handles

    # --- handles -----------------------------------------------------------------------------------------------

    def open_on(self, machine: str, file: File, flags: int) -> Handle | None:
        if flags & os.O_TRUNC:
            self.world.take_turn(file, machine)
        handle = self.world.open(machine, file, flags)
        if handle and flags & os.O_TRUNC:
            file.contents.truncate(0)
            file.on_change(machine, "a truncation")
        return handle

    def open(self, rng: Random) -> None:
        if (file := self.some_file(rng, is_named=True)) and len(file.handles) < HANDLES_MAX:
            self.open_on(self.some_machine(rng, file.path), file, rng.choices(list(FLAGS), list(FLAGS.values()))[0])

    def sync(self, rng: Random) -> None:
        if (file := self.some_file(rng)) and file.handles:
            self.world.sync(file, rng.choice(file.handles))

    def close(self, rng: Random) -> None:
        # One deleted file stays open, so that it outlasts the grace period of the trash in a long round.
        kept = next((file for file in self.world.files if not file.directory), None)
        if (file := self.some_file(rng)) and file.handles and file is not kept:
            self.world.close(file, rng.choice(file.handles))

    # --- data --------------------------------------------------------------------------------------------------

    def write(self, rng: Random) -> None:
        if (file := self.some_file(rng)) and (handle := self.writable(rng, file)):
            self.write_to(rng, file, handle)

    def write_to(self, rng: Random, file: File, handle: Handle) -> None:
        if not handle.flags & os.O_APPEND:
            self.world.write(file, handle, some_offset(rng, file.contents.length), some_data(rng))
        elif self.has_certain_length(file, handle) and file.contents.length < OFFSET_MAX:
            self.world.write(file, handle, file.contents.length, some_data(rng))

    def truncate(self, rng: Random) -> None:
        if (file := self.some_file(rng)) and (handle := self.writable(rng, file)):
            length = rng.choice([0, some_offset(rng, file.contents.length)])
            if not isinstance(self.world.change(handle.machine, file, os.ftruncate, handle.descriptor, length), Failed):
                file.contents.truncate(length)
                file.on_change(handle.machine, "a truncation")

    def allocate(self, rng: Random) -> None:
        """Extends a file, or punches a hole into it."""
        file, world = self.some_file(rng), self.world
        handle = self.writable(rng, file) if file else None
        if not file or not handle or not world.is_current(handle) or not self.has_certain_length(file, handle):
            return
        length, mode = file.contents.length, rng.choice([0, FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE])
        offset, size = some_offset(rng, length), len(some_data(rng))
        if not isinstance(world.change(handle.machine, file, fallocate, handle.descriptor, mode, offset, size), Failed):
            start, end = (offset, min(offset + size, length)) if mode else (length, offset + size)
            file.contents.add(Write(handle, start, bytes(max(0, end - start)), world.settings.mode == "strict"))
            file.on_change(handle.machine, "fallocate")

    def copy(self, rng: Random) -> None:
        """Copies another file into one, which the mount does by reference if that is large."""
        file, world = self.some_file(rng), self.world
        sources = [source for source in self.named() if source is not file]
        if not file or not sources:
            return
        source = rng.choice(sources)
        world.take_turn(source, None)
        handle = self.writable(rng, file)
        if not handle or handle.flags & (os.O_APPEND | os.O_SYNC) or not world.is_current(handle):
            return
        if world.machines[handle.machine].reaches(source.path) and (
            opened := world.open(handle.machine, source, os.O_RDONLY)
        ):
            data, offset = source.contents.expected(), rng.choice([0, min(file.contents.length, MIB)])
            # Otherwise the copy can end where the source ended a moment ago.
            world.change(handle.machine, source, os.fstat, opened.descriptor)
            ends = opened.descriptor, handle.descriptor
            copied = world.attempt(handle.machine, file, os.copy_file_range, *ends, len(data), 0, offset)
            excuses = [each.excuses.get(handle.machine, set()) for each in (source, file)]
            world.judge(copied, world.refusals.union(*excuses), "copy_file_range", file)
            if isinstance(copied, Failed):
                file.event = "a failed copy"
            else:
                file.contents.add(Write(handle, offset, data[:copied], world.settings.mode == "strict"))
                file.on_change(handle.machine, "a copy")
            world.close(source, opened)

    def command(self, rng: Random) -> None:
        if not (file := self.some_file(rng, is_named=True)):
            return
        world, name, data = self.world, rng.choice(["append", "truncate", "put"]), some_data(rng)
        world.take_turn(file, None)
        if name == "append" and world.command(file, "append", file.path, data=data):
            file.contents = Contents(file.contents.expected() + data)
            file.on_change(None, "cairn append")
        elif name == "truncate" and world.command(file, "truncate", file.path, str(len(data))):
            file.contents.truncate(len(data))
            file.on_change(None, "cairn truncate")
        elif name == "put":
            world.close_all(file)
            if world.command(file, "put", "-", file.path, data=data):
                file.contents, file.mode = Contents(data), None
                file.on_change(None, "cairn put")

    # --- names and attributes ----------------------------------------------------------------------------------

    def create(self, rng: Random) -> None:
        if len(self.named()) < FILES_MAX:
            file = File(f"f{next(self._numbers)}", rng.choice(DIRECTORIES))
            flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | rng.choice([0, 0, os.O_APPEND])
            if self.world.open(self.some_machine(rng, file.path), file, flags):
                self.world.files.append(file)

    def chmod(self, rng: Random) -> None:
        if (file := self.some_file(rng, is_named=True)) and (handle := self.writable(rng, file)):
            # The mode of a new file is sent late, and could overtake one of another machine.
            self.world.close_all(
                file, keep=lambda other: other.machine == handle.machine or not other.flags & os.O_CREAT
            )
            mode = rng.choice([0o600, 0o640, 0o644, 0o666])
            if not isinstance(self.world.change(handle.machine, file, os.fchmod, handle.descriptor, mode), Failed):
                file.mode = mode

    def move(self, machine: str, file: File, directory: str) -> bool:
        world, local = self.world, self.world.machines[machine].local
        if isinstance(
            world.change(machine, file, os.rename, local(file.path), local(f"{directory}/{file.name}")), Failed
        ):
            return False
        file.directory = directory
        return True

    def rename(self, rng: Random) -> None:
        if file := self.some_file(rng, is_named=True):
            self.world.close_all(file, keep=lambda handle: handle.machine != "limited")
            self.move(
                rng.choice(["a", "b"]), file, rng.choice([each for each in DIRECTORIES if each != file.directory])
            )

    def delete(self, rng: Random) -> None:
        if file := self.some_file(rng, is_named=True):
            self.world.close_all(file)
            machine = self.some_machine(rng, file.path)
            self.world.require(machine, file, os.unlink, self.world.machines[machine].local(file.path))
            self.world.files.remove(file)

    # --- checks ------------------------------------------------------------------------------------------------

    def read(self, rng: Random) -> None:
        file = self.some_file(rng)
        if file and (handles := list(filter(self.world.is_current, file.handles))):
            self.world.read(file, rng.choice(handles), drops_pages=rng.random() < 0.5)

    def look(self, rng: Random) -> None:
        """Opens a file anew on one of the machines that change it, and lists its directory there."""
        if file := self.some_file(rng, is_named=True):
            machine = self.some_machine(rng, file.path)
            self.world.check_names(machine, os.path.dirname(file.path))
            if handle := self.world.open(machine, file, os.O_RDONLY):
                self.world.read(file, handle, drops_pages=False)
                self.world.close_all(file, keep=lambda other: other is not handle)

    def check(self, rng: Random) -> None:
        if file := self.some_file(rng, is_named=True):
            if rng.random() < 0.3:
                self.world.close_all(file)
            self.world.check(file)

    def check_all(self) -> None:
        for file in list(self.world.files):
            if handles := list(filter(self.world.is_current, file.handles)):
                self.world.read(file, handles[0], drops_pages=True)
            self.world.close_all(file)
        for file in self.named():
            self.world.check(file)
        for directory in DIRECTORIES:
            self.world.check_names("witness", directory)
