"""Root changes rights, names and data on three machines, and users try to read and write on all of them.

- With every kind of mount, a new `open` never gives a user a record that was written after they lost their access.
- Without write-behind, which may show old attributes, each `open` follows the present rights exactly.
- A user's write clears the set-user-ID bit, wherever that was set.

Each step visits one of many small trees. So some were just used, and others have rested until their leases ended.
"""

import os
import signal
import stat
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field

from harness import Violation

import rights_calls as calls
from programs import Program, store, sync
from rights_model import READ, ROOT, USERS, WRITE, Acl, Entry, Inode, User
from rounds import Round

STEPS_PER_TREE = 8
FILE_MODES = [0o600, 0o640, 0o660, 0o644, 0o666, 0o666, 0o606, 0o060]
DIRECTORY_MODES = [0o700, 0o700, 0o750, 0o705, 0o711, 0o755, 0o755, 0o777]
# This is far below the 2 s after which a silent mount loses its delayed changes.
STALL_SECONDS = 0.2


@dataclass(frozen=True)
class Writer:
    """A user's descriptor, which stays usable when the rights change."""

    program: Program
    user: User
    descriptor: int


@dataclass
class Tree:
    directories: list[Entry]
    # Write-behind leaves out directories with lists, so only some trees get any.
    has_acls: bool
    files: list[Entry] = field(default_factory=list)


class Rights:
    # The tree, the file and the changing machine of the present step.
    _tree: Tree
    _file: Entry
    _changer: Program

    def __init__(self, this: Round) -> None:
        self._round, self._rng = this, this.rng
        mounts = [this.mount(machine, "--allow-other", "-o", "suid") for machine in "abc"]
        self._workers = {this.program(mount): mount.worker() for mount in mounts}
        self._programs = list(self._workers)
        self._writers: dict[Inode, Writer] = {}
        self._last_record = 0

    def run(self) -> None:
        steps = self._round.world.steps
        trees = [self._plant() for _ in range(steps // STEPS_PER_TREE + 1)]
        paths = (f"/{self._round.name}/{entry.path}" for tree in trees for entry in tree.directories)
        self._round.world.cluster.run("mkdir", *paths)
        for _ in range(steps):
            self._step(self._rng.choice(trees))
            time.sleep(self._rng.choice([0, 0, 0, 0.1, 0.3, 2]))

    def _plant(self) -> Tree:
        top = Entry(None, self._round.new_name("tree"), Inode(True, 0o755))
        names = [self._round.new_name("d") for _ in range(self._rng.randrange(3))]
        return Tree(
            [top, *(Entry(top, name, Inode(True, 0o755)) for name in names)], self._rng.random() < 0.5
        )

    def _step(self, tree: Tree) -> None:
        rng = self._rng
        self._tree, self._changer = tree, rng.choice(self._programs)
        self._round.subject = tree.directories[0].name
        if tree.files:
            self._file = rng.choice([tree.files[-1], rng.choice(tree.files)])
        else:
            self._create()
        log = self._begin_work() if rng.random() < 0.5 else None

        rights = [
            self._chmod,
            self._chmod,
            self._chown,
            self._set_user_id,
            *[self._set_acl] * 6 * tree.has_acls,
        ]
        data = [self._write, self._write, self._create]
        names = [self._rename, self._rename, self._link, self._unlink, self._move_directory]
        changes = [rng.choice(kind) for kind in [data, rights, rights, data, names] if rng.random() < 0.7]
        if rng.random() < 0.3:
            rng.shuffle(changes)
        for change in changes:
            change()
            self._round.counts["changes"] += 1
            if rng.random() < 0.1:
                self._changer = rng.choice(self._programs)

        readers, stalls = rng.sample(self._programs, rng.randint(1, 3)), rng.random() < 0.5
        if stalls:
            readers.sort(key=lambda program: program is self._changer)
        else:
            time.sleep(rng.choice([0, 0.1, 0.1]))
        with self._stall() if stalls else nullcontext():
            for program in readers:
                self._read(program, self._file if rng.random() < 0.85 else rng.choice(tree.files))
        if log:
            log.program.call(os.close, log.descriptor)

        with self._round.reporting():
            self._write_as_user()
        self._reopen_directories()
        self._fill_caches()

    def _begin_work(self) -> Writer:
        """Write-behind starts after the first change in a directory, and waits longer while a new file is open."""
        directory = os.path.dirname(self._file.path)
        self._changer.call(os.mkdir, f"{directory}/work")
        self._changer.call(os.rmdir, f"{directory}/work")
        self._changer.call(sync, directory)
        log = f"{directory}/{self._round.new_name('log')}"
        return Writer(self._changer, ROOT, self._changer.call(os.open, log, os.O_WRONLY | os.O_CREAT))

    def _fill_caches(self) -> None:
        """Unlike a read, `access` leaves the access control list in the kernel."""
        for program in self._rng.sample(self._programs, self._rng.randint(1, 3)):
            file, user = self._file, self._rng.choice(USERS)
            with self._round.reporting():
                self._check_open(file, user, READ, has_opened=program.call(calls.may_read, user, file.path))

    @contextmanager
    def _stall(self) -> Iterator[None]:
        """Holds back what the changing mount has not sent yet."""
        worker = self._workers[self._changer]
        timer = threading.Timer(STALL_SECONDS, os.kill, (worker, signal.SIGCONT))
        os.kill(worker, signal.SIGSTOP)
        timer.start()
        self._round.note("the changing mount stalls")
        try:
            yield
        finally:
            timer.join()

    # --- rights --------------------------------------------------------------------------------------------

    def _choose_guard(self) -> Entry:
        """The file or a directory above it, whose rights are about to change."""
        is_file = self._rng.random() < (0.7 if self._tree.has_acls else 0.3)
        entry = self._file if is_file else self._rng.choice(self._file.chain[:-1])
        entry.inode.before_change(self._last_record)
        return entry

    def _set_mode(self, entry: Entry, mode: int) -> None:
        entry.inode.before_change(self._last_record)
        entry.inode.mode = mode
        self._changer.call(calls.chmod, entry.path, f"{mode:o}")

    def _chmod(self) -> None:
        entry = self._choose_guard()
        self._set_mode(entry, self._rng.choice(DIRECTORY_MODES if entry.inode.is_directory else FILE_MODES))

    def _set_user_id(self) -> None:
        self._set_mode(self._file, stat.S_ISUID | self._rng.choice([0o755, 0o777, 0o750]))

    def _chown(self) -> None:
        entry = self._choose_guard()
        entry.inode.owner = User(self._rng.choice([ROOT, *USERS]).uid, self._rng.choice([ROOT, *USERS]).gid)
        entry.inode.mode &= ~stat.S_ISUID
        self._changer.call(os.chown, entry.path, *entry.inode.owner)

    def _set_acl(self) -> None:
        rng, entry = self._rng, self._choose_guard()
        inode, bits = entry.inode, [0, 5, 7]
        if inode.acl and rng.random() < 0.2:
            inode.acl = None
            self._changer.call(os.removexattr, entry.path, calls.ACL_ATTRIBUTE)
            return

        users = {user.uid: rng.choice(bits) for user in rng.sample(USERS, rng.randint(1, 2))}
        groups = {user.gid: rng.choice(bits) for user in rng.sample(USERS, rng.randint(0, 1))}
        inode.acl = Acl(users, rng.choice(bits), groups)
        inode.mode = inode.mode & ~0o077 | rng.choice([0o070, 0o070, 0o050, 0o075])
        self._changer.call(calls.set_acl, entry.path, inode.acl, f"{inode.mode:o}")

    def _reopen_directories(self) -> None:
        """Otherwise most paths would soon be closed to everybody."""
        for entry in self._file.chain[:-1]:
            if entry.inode.mode != 0o755 and self._rng.random() < 0.6:
                self._set_mode(entry, 0o755)

    # --- data and names ------------------------------------------------------------------------------------

    def _next_record(self) -> int:
        self._last_record += 1
        return self._last_record

    def _add_name(self, inode: Inode) -> None:
        stays = self._tree.files and self._rng.random() < 0.6
        parent = self._file.parent if stays else self._rng.choice(self._tree.directories)
        self._file = Entry(parent, self._round.new_name("f"), inode)
        self._tree.files.append(self._file)

    def _create(self) -> None:
        self._add_name(Inode(False, 0o666))
        self._changer.call(store, self._file.path, calls.line_of(self._next_record()), "x")

    def _write(self) -> None:
        mode = self._rng.choice(["w", "a", "r+"])
        self._changer.call(store, self._file.path, calls.line_of(self._next_record()), mode)

    def _link(self) -> None:
        old = self._file
        self._add_name(old.inode)
        self._changer.call(os.link, old.path, self._file.path)

    def _rename(self) -> None:
        old, replaced = self._file, self._rng.choice(self._tree.files)
        if replaced.inode is not old.inode and self._rng.random() < 0.5:
            self._file, replaced.inode = replaced, old.inode
        else:
            self._add_name(old.inode)
        self._tree.files.remove(old)
        self._changer.call(os.rename, old.path, self._file.path)

    def _unlink(self) -> None:
        for entry in [entry for entry in self._tree.files if entry is not self._file][1:]:
            self._tree.files.remove(entry)
            self._changer.call(os.unlink, entry.path)

    def _move_directory(self) -> None:
        entry = self._rng.choice(self._file.chain[:-1])
        if parents := [other for other in self._tree.directories if entry not in other.chain]:
            old = entry.path
            entry.parent, entry.name = self._rng.choice(parents), self._round.new_name("d")
            self._changer.call(os.rename, old, entry.path)

    # --- users ---------------------------------------------------------------------------------------------

    def _read(self, program: Program, file: Entry) -> None:
        if self._rng.random() < 0.2:
            program.call(calls.list_long, os.path.dirname(file.path))
        users = self._rng.sample(USERS, len(USERS))
        # A refusal or a read can refresh the kernel's rights, so those who must stay out mostly come first.
        if self._rng.random() < 0.7:
            users.sort(key=lambda user: file.opens_for(user, READ))

        for user in users:
            with self._round.reporting():
                records = program.call(calls.read_as, user, file.path)
                self._round.counts["refused reads" if records is None else "reads"] += 1
                self._check_record(file, user, max(records or [0]))
                self._check_open(file, user, READ, has_opened=records is not None)

    def _check_record(self, file: Entry, user: User, record: int) -> None:
        for entry in file.chain:
            if entry.inode.hides(record, user):
                guard = "access control list" if entry.inode.acl else "mode"
                raise Violation(
                    f"a user reads new bytes despite the {guard} of a {'file' if entry is file else 'directory'}",
                    f"{user} has read record {record} of {file.path}, which {entry.path} has always hidden",
                )

    def _check_open(self, file: Entry, user: User, bit: int, *, has_opened: bool) -> None:
        if has_opened != file.opens_for(user, bit) and not self._round.world.writes_behind:
            verdict = "admit" if has_opened else "refuse"
            raise Violation(f"outdated rights {verdict} a user", f"{user} at {file.path}")

    def _write_as_user(self) -> None:
        """Opens the file for a later step, or changes it through the descriptor of an earlier one."""
        rng, file = self._rng, self._file
        if file.inode in self._writers:
            self._use_and_close(self._writers.pop(file.inode))
        elif rng.random() < 0.5:
            program, user = rng.choice(self._programs), rng.choice(USERS)
            flags = rng.choice([os.O_RDWR if file.opens_for(user, READ) else os.O_WRONLY, os.O_WRONLY])
            descriptor = program.call(calls.open_as, user, file.path, flags | rng.choice([0, 0, os.O_APPEND]))
            if descriptor is not None:
                self._writers[file.inode] = Writer(program, user, descriptor)
            self._check_open(file, user, WRITE, has_opened=descriptor is not None)
            if descriptor is not None and rng.random() < 0.6:
                self._use(self._writers[file.inode])

    def _use_and_close(self, writer: Writer) -> None:
        if self._rng.random() < 0.5:
            self._set_user_id()
        self._use(writer, closes=True)

    def _use(self, writer: Writer, *, closes: bool = False) -> None:
        file = self._file
        has_bit = file.inode.mode & stat.S_ISUID
        if has_bit:
            self._publish_attributes()
        if self._rng.random() < 0.2:
            writer.program.call(calls.truncate_as, writer.user, writer.descriptor)
        else:
            writer.program.call(calls.write_as, writer.user, writer.descriptor, self._next_record())
        writer.program.call(os.close if closes else os.fsync, writer.descriptor)

        if has_bit:
            self._publish_attributes()
            self._round.counts["writes to set-user-ID files"] += 1
            if self._rng.choice(self._programs).call(calls.is_set_user_id, file.path):
                raise Violation("a user's write keeps the set-user-ID bit", file.path)
            file.inode.mode &= ~stat.S_ISUID

    def _publish_attributes(self) -> None:
        if self._round.world.writes_behind:
            for program in self._programs:
                program.call(sync, ".")
