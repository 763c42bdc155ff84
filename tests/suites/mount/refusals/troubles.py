"""The steps that give servers and mounts a reason to refuse calls, or to lose data."""

import errno
import fcntl
import itertools
import os
import signal
from dataclasses import dataclass
from random import Random

from harness import Violation, until
from machines import (
    Failed,
    create,
    make_and_remove,
    read,
    sync_directory,
    write_until_refused,
)
from model import File, Handle
from programs import MIB, Programs, Step, some_data
from world import BUCKET, CAPACITY_BYTES, DIRECTORIES, INBOX, WRITERS

BALLAST_BYTES = 4 * MIB
BALLAST_FILES_MAX = 64
BALLAST_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_SYNC
CHUNK_BYTES = 64 * MIB


@dataclass
class Contest:
    """A file that one machine has locked and written, and that another one wants next."""

    file: File
    first: Handle
    uses_flock: bool
    is_unlocked: bool = False
    # Whether the next holder has found all writes of the first one.
    is_complete: bool = True


class Troubles:
    def __init__(self, programs: Programs) -> None:
        self.programs, self.world = programs, programs.world
        self._ballast: list[str] = []
        self._is_full = False
        # The errors that troubles have caused so far. A sync of a mount can return them, also for files that are gone.
        self._causes: set[int] = set()
        self._numbers = itertools.count(1)

    def steps(self) -> dict[str, dict[Step, float]]:
        """The steps of each trouble, and how often they are taken."""
        return {
            "full": {self.fill_or_empty: 2},
            "stores": {self.fill_stores_or_empty: 1},
            "quota": {self.set_quota: 3},
            "move": {self.move_out: 3},
            "trash": {self.delete_open: 2, self.empty_trash: 2},
            "crash": {self.crash_worker: 1.5, self.crash_machine: 0.7},
            "lock": {self.pass_locks: 1.5},
            "stall": {self.stall: 0.4},
        }

    def excuse(self, file: File, machine: str, errors: set[int]) -> None:
        file.excuses.setdefault(machine, set()).update(errors)
        self._causes |= errors

    # --- space -------------------------------------------------------------------------------------------------

    def fill_or_empty(self, _: Random) -> None:
        """Fills the cluster until the masters give out no more chunks. Chunks that exist can still grow."""
        if self._is_full:
            return self.make_room()
        while self.add_ballast(BALLAST_BYTES):
            assert len(self._ballast) < BALLAST_FILES_MAX, "the cluster does not get full"
        self.world.note(None, "the cluster is full")
        self._is_full = True

    def add_ballast(self, length: int) -> bool:
        witness = self.world.machines["witness"]
        self._ballast.append(f"{BUCKET}/ballast{next(self._numbers)}")
        result = witness.call(create, witness.local(self._ballast[-1]), length)
        self.world.judge(result, {errno.ENOSPC}, "a write of ballast", None)
        if result:
            self.drop_ballast()
        return not result

    def drop_ballast(self) -> None:
        """Truncates the last file. A deletion would free its space only after the grace period of the trash."""
        witness = self.world.machines["witness"]
        if self._ballast:
            result = witness.call(os.truncate, witness.local(self._ballast.pop()), 0)
            self.world.judge(result, set(), "a truncation of ballast", None)

    def fill_stores_or_empty(self, rng: Random) -> None:
        """Fills the stores, too, through chunks that were begun before the masters stopped giving them out."""
        world, witness = self.world, self.world.machines["witness"]
        # Write-behind loses closed files on full stores, as the manual says.
        if self._is_full or world.settings.mode == "write-behind":
            return self.fill_or_empty(rng)
        paths = [f"{BUCKET}/ballast{next(self._numbers)}" for _ in range(CAPACITY_BYTES // CHUNK_BYTES + 1)]
        descriptors = [world.require("witness", None, os.open, witness.local(path), BALLAST_FLAGS) for path in paths]
        for descriptor in descriptors:
            witness.call(os.write, descriptor, b"x")
        self.fill_or_empty(rng)
        for descriptor in descriptors:
            world.attempt("witness", None, write_until_refused, descriptor, CHUNK_BYTES - MIB)
            witness.call(os.close, descriptor)
        self._ballast += paths

    def make_room(self) -> None:
        """Drops ballast until there is space. No server or mount needs a restart to use that."""

        def has_room() -> bool:
            self.drop_ballast()
            return self.add_ballast(1)

        if self._is_full:
            self.world.command(None, "admin", "empty-trash")
            self.drop_ballast()
            until("free space", has_room)
            self.drop_ballast()
            self.world.note(None, "the cluster has space again")
            self._is_full = False

    def set_quota(self, rng: Random) -> None:
        directory = rng.choice(DIRECTORIES)
        files = [file for file in self.world.files if file.directory == directory]
        limit = max(1, sum(file.contents.length for file in files) + rng.choice([-5000, 0, 100, 100_000, MIB]))
        limits = [["--bytes", str(limit)], ["--bytes", str(limit), "--entries", str(len(files) + 1)], ["--remove"]]
        self.world.command(None, "admin", "quota", directory, *rng.choice(limits))
        self.world.refusals.add(errno.EDQUOT)

    # --- names -------------------------------------------------------------------------------------------------

    def move_out(self, rng: Random) -> None:
        """Moves a file out of the directory of the limited client, which has it open."""
        files = [file for file in self.world.files if file.directory == INBOX]
        if not files:
            return
        file = rng.choice(files)
        if rng.random() < 0.5:
            self.world.close_all(file)
        if self.programs.writable(rng, file, "limited") and self.programs.move("a", file, rng.choice(DIRECTORIES[1:])):
            self.excuse(file, "limited", {errno.EACCES, errno.EPERM, errno.ESTALE, errno.ENOENT, errno.EIO})
            file.event, file.may_lack_report = "a move out of the directory of its writer", True
            if rng.random() < 0.5:
                self.world.check(file)
                self.write_on(rng, file, "limited")
                self.world.close_all(file)
                self.world.check(file)

    def write_on(self, rng: Random, file: File, machine: str) -> None:
        if handle := self.programs.writable(rng, file, machine):
            self.programs.write_to(rng, file, handle)

    def delete_open(self, rng: Random) -> None:
        """Deletes a file that one machine keeps open: on any machine, or with a whole tree."""
        file, world = self.programs.some_file(rng, is_named=True), self.world
        if not file or file.excuses:
            return
        machine = self.programs.some_machine(rng, file.path)
        # Nobody can open the file again, so only handles that are up to date are of use.
        world.close_all(file, keep=lambda handle: handle.machine == machine and handle.is_current)
        if not file.handles and not world.open(machine, file, os.O_RDWR):
            return
        if rng.random() < 0.7:
            deleter = self.programs.some_machine(rng, file.path)
            world.require(deleter, file, os.unlink, world.machines[deleter].local(file.path))
            file.directory, file.event = None, "its deletion"
        elif world.command(file, "mkdir", tree := f"{file.directory}/tree{next(self._numbers)}"):
            world.require("a", file, os.rename, *map(world.machines["a"].local, [file.path, f"{tree}/{file.name}"]))
            world.command(file, "rm", "-r", tree)
            file.directory, file.event = None, "the deletion of its tree"
        if rng.random() < 0.5:
            self.empty_trash(rng)

    def empty_trash(self, _: Random) -> None:
        self.world.command(None, "admin", "empty-trash")

    # --- crashes -----------------------------------------------------------------------------------------------

    def prepare_loss(self, machine: str) -> bool:
        """Makes the names durable, since `crash_order` checks their loss. Returns whether that has succeeded."""
        world = self.world
        if world.settings.mode != "write-behind":
            return True
        result = world.attempt(machine, None, sync_directory, str(world.machines[machine].point))
        world.judge(result, world.refusals | self._causes, "sync of the mount", None)
        for file in world.files:
            if not result and file.contents.writer == machine and machine not in file.excuses:
                file.contents.confirm()
                file.event = "a sync of the mount"
        return not result

    def some_victim(self, rng: Random) -> str | None:
        """A machine that is in the middle of its work."""
        machine = rng.choice([handle.machine for file in self.world.files for handle in file.handles] or WRITERS)
        if not self.prepare_loss(machine):
            return None
        for file in list(self.world.files):
            if file.handles_on(machine) and rng.random() < 0.6:
                if file.directory:
                    self.world.check(file)
                self.write_on(rng, file, machine)
                if rng.random() < 0.4:
                    self.world.take_turn(file, None)
        return machine

    def excuse_open_files(self, machine: str, event: str) -> list[File]:
        files = [file for file in self.world.files if file.handles_on(machine)]
        for file in files:
            self.excuse(file, machine, {errno.EIO})
            file.event = event
            if any(handle.flags & os.O_CREAT for handle in file.handles_on(machine)):
                file.mode = None
        return files

    def crash_worker(self, rng: Random) -> None:
        if machine := self.some_victim(rng):
            self.world.note(None, f"the worker of {machine} is killed")
            self.world.machines[machine].mount.crash_worker()
            self.world.counts["crashes"] += 1
            for file in self.excuse_open_files(machine, "a crash of the worker"):
                file.awaits_fsync |= file.contents.writer == machine
            self.remount_if_needed(machine)

    def remount_if_needed(self, machine: str) -> None:
        """Write-behind refuses all changes once it has lost one."""
        world = self.world
        if world.settings.mode == "write-behind":
            result = world.attempt(machine, None, make_and_remove, f"{world.machines[machine].point}/probe")
            world.judge(result, world.refusals | {errno.EIO}, "mkdir", None)
            if result == Failed(errno.EIO):
                self.restart(machine)

    def crash_machine(self, rng: Random) -> None:
        if machine := self.some_victim(rng):
            self.restart(machine)

    def restart(self, machine: str) -> None:
        world = self.world
        world.note(None, f"the machine {machine} crashes, and mounts again")
        world.machines[machine].kill()
        world.machines[machine].start()
        world.counts["crashes"] += 1
        for file in self.excuse_open_files(machine, "a crash of the machine"):
            file.may_lack_report = True
            file.handles = [handle for handle in file.handles if handle.machine != machine]
            del file.excuses[machine]
            if file.contents.writer == machine:
                file.awaits_fsync = False
                world.recover(file)
            elif not file.directory:
                world.files.remove(file)
            if file.directory:
                world.check(file)

    # --- locks -------------------------------------------------------------------------------------------------

    def lock(self, contest: Contest, handle: Handle, operation: int) -> None:
        call = fcntl.flock if contest.uses_flock else fcntl.lockf
        result = self.world.change(handle.machine, contest.file, call, handle.descriptor, operation)
        if operation == fcntl.LOCK_EX:
            self.world.judge(result, set(), "a lock", contest.file)

    def begin_contest(self, rng: Random, file: File, machine: str, unlocks: bool) -> Contest | None:
        if not (handle := self.world.open(machine, file, os.O_RDWR)):
            return None
        contest = Contest(file, handle, uses_flock=rng.random() < 0.5, is_unlocked=unlocks)
        self.lock(contest, handle, fcntl.LOCK_EX)
        for _ in range(rng.randrange(1, 3)):
            self.programs.write_to(rng, file, handle)
        if unlocks:
            self.lock(contest, handle, fcntl.LOCK_UN)
        return contest

    def take_over(self, rng: Random, contest: Contest, machine: str) -> None:
        """What the next holder of a lock finds must stay, and so must what it writes."""
        file, world = contest.file, self.world
        handle = world.open(machine, file, os.O_RDWR)
        if not handle:
            raise Violation("the next holder of a lock cannot open the file", file.name)
        self.lock(contest, handle, fcntl.LOCK_EX)
        found = world.require(machine, file, read, handle.descriptor, False)
        contest.is_complete = found == file.contents.expected()
        world.adopt(file, found)
        world.write(file, handle, rng.choice([0, rng.randrange(len(found) + 1)]), some_data(rng))
        world.close(file, handle)

    def end_contest(self, rng: Random, contest: Contest, event: str) -> None:
        """The first holder must learn of lost writes, and can change nothing under a lock that it has lost."""
        file, handle, world = contest.file, contest.first, self.world
        has_written = not contest.is_unlocked and not isinstance(
            world.change(handle.machine, file, os.pwrite, handle.descriptor, some_data(rng), 0), Failed
        )
        is_synced = world.sync(file, handle)
        world.close(file, handle)
        file.event = event
        world.check(file)
        if is_synced and (has_written or not contest.is_complete):
            raise Violation(f"a write is missing, but fsync succeeds after {event}", file.name)

    def closed_files(self, rng: Random, machine: str, most: int) -> list[File]:
        files = [file for file in self.programs.named() if self.world.machines[machine].reaches(file.path)]
        files = rng.sample(files, min(most, len(files)))
        for file in files:
            self.world.close_all(file)
        return files

    def pass_locks(self, rng: Random) -> None:
        """A lock goes to another machine while the writes under it can still be refused."""
        first = rng.choice(WRITERS)
        for file in self.closed_files(rng, first, most=1):
            if contest := self.begin_contest(rng, file, first, unlocks=True):
                self.take_over(rng, contest, "b" if first == "a" else "a")
                self.end_contest(rng, contest, "a change of its lock holder")

    def stall(self, rng: Random) -> None:
        """A mount stands still until another one has got its locks, which takes as long as their lease."""
        world, first = self.world, rng.choice(WRITERS)
        # A silent mount may lose its deleted files.
        for file in [file for file in world.files if not file.directory and file.handles_on(first)]:
            world.close_all(file)
        files = self.closed_files(rng, first, most=4)
        if not files or not self.prepare_loss(first):
            return
        contests = [contest for file in files if (contest := self.begin_contest(rng, file, first, rng.random() < 0.6))]
        worker = world.machines[first].mount.worker()
        world.note(None, f"the worker of {first} is stopped")
        os.kill(worker, signal.SIGSTOP)
        try:
            self.excuse_open_files(first, "a stall")
            for contest in contests:
                self.take_over(rng, contest, "b" if first == "a" else "a")
        finally:
            os.kill(worker, signal.SIGCONT)
        world.note(None, f"the worker of {first} continues")
        world.counts["stalls"] += 1
        for contest in contests:
            self.end_contest(rng, contest, "a stall of its last lock holder")
        self.remount_if_needed(first)
