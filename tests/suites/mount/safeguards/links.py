"""Two mounts and commands link, rename, replace, delete and restore files in directories with different policies.

Each file must have its contents and at least the replicas of the model, and what a trash has promised must come back.
"""

import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import TimedOut, Violation, until

from links_model import Directory, File, Name
from programs import Program, store, sync
from rounds import Round

DIRECTORIES_MIN, FILES_MIN = 6, 4
RACING_RENAMES = 60


def read_tree(top: str) -> dict[str, str]:
    return {str(path): path.read_text() for path in Path(top).rglob("*") if path.is_file()}


def remove_others(top: str, kept: set[str]) -> None:
    for path in list(Path(top).iterdir()):
        if not path.is_dir():
            if str(path) not in kept:
                path.unlink()
        elif str(path) in kept:
            remove_others(str(path), kept)
        else:
            shutil.rmtree(path)


def rename_all(renames: list[tuple[str, str]]) -> None:
    for old, new in renames:
        os.rename(old, new)


class Links:
    def __init__(self, this: Round) -> None:
        self._round, self._rng, self._cluster = this, this.rng, this.world.cluster
        self._programs = [this.program(this.mount(machine)) for machine in "ab"]
        self._program: Program = self._programs[0]
        self._top = Directory(None, "top", self._rng.randint(1, 3), self._rng.random() < 0.3)
        # The trees in the trash, by the paths that they had.
        self._trash: dict[str, Directory] = {}

    def run(self) -> None:
        weights = {
            self._make_directory: 1,
            self._move_directory: 1,
            self._change_policy: 2,
            self._apply_to_existing: 2,
            self._create: 3,
            self._write: 2,
            self._put: 5,
            self._link: 5,
            self._rename: 5,
            self._unlink: 2,
            self._delete_tree: 2,
            self._restore_tree: 2,
        }
        self._program.call(os.mkdir, self._top.path)
        self._set_policy(self._top)
        for _ in range(self._round.world.steps):
            while len(list(self._top.walk())) < DIRECTORIES_MIN:
                self._make_directory()
            while len(self._top.names()) < FILES_MIN:
                self._create()
            if self._rng.random() < 0.1:
                self._publish()
                self._program = self._rng.choice(self._programs)

            step = self._rng.choices(list(weights), list(weights.values()))[0]
            self._round.counts[step.__name__.replace("_", " ").strip()] += 1
            step()
            time.sleep(self._rng.uniform(0, 0.5))
        self._check_tree(self._top, "in the end")

    def _any_directory(self) -> Directory:
        return self._rng.choice(list(self._top.walk()))

    def _any_name(self) -> Name:
        return self._rng.choice(self._top.names())

    def _absolute(self, entry: Directory | Name) -> str:
        return f"/{self._round.name}/{entry.path}"

    def _publish(self) -> None:
        """Makes sure that a command does not overtake the calls before it."""
        if self._round.world.writes_behind:
            self._program.call(sync, ".")

    def _command(self, *args: str, text: str = "") -> None:
        self._round.note(f"cairn {' '.join(args)}")
        done = self._cluster.attempt(*args, data=text.encode())
        if done.returncode != 0:
            raise Violation(f"`cairn {args[0]}` fails", done.stderr.decode().strip())

    def _cairn(self, *args: str, text: str = "") -> None:
        self._publish()
        self._command(*args, text=text)

    # --- checks --------------------------------------------------------------------------------------------

    def _replicas(self, name: Name) -> int:
        chunks = self._cluster.json("admin", "chunks", self._absolute(name))
        return min((len(chunk["replicas"]) for chunk in chunks), default=0)

    def _check_replicas(self, names: list[Name], when: str) -> None:
        """Waits, since copies are made in the background, and a new chunk can leave out a slow store."""
        self._publish()
        lacking = list({name.file: name for name in names}.values())
        self._round.counts["checks"] += len(lacking)

        def is_complete() -> bool:
            while lacking and self._replicas(lacking[-1]) >= lacking[-1].file.replicas_min:
                lacking.pop()
            return not lacking

        with self._round.reporting():
            try:
                until("all replicas", is_complete, every=1)
            except TimedOut:
                name = lacking[-1]
                details = f"{name.path} has {self._replicas(name)} instead of {name.file.replicas_min}"
                # Later checks would only repeat this one.
                for name in lacking:
                    name.file.replicas_min = 1
                raise Violation(f"a file lacks replicas {when}", details) from None

    def _check_tree(self, top: Directory, when: str) -> None:
        found, wanted = self._program.call(read_tree, top.path), {n.path: n.file.text for n in top.names()}
        if found != wanted:
            raise Violation(f"a tree has other files {when}", str(sorted(found.items() ^ wanted.items())))
        self._check_replicas(top.names(), when)

    # --- directories and policies --------------------------------------------------------------------------

    def _make_directory(self) -> None:
        parent = self._rng.choice([self._top, self._any_directory()])
        directory = Directory(parent, self._round.new_name("d"))
        parent.directories.append(directory)
        self._program.call(os.mkdir, directory.path)
        if self._rng.random() < 0.6:
            self._change_policy(directory)

    def _detach_directory(self) -> Directory:
        directory = self._rng.choice(list(self._top.walk())[1:])
        assert directory.parent
        directory.parent.directories.remove(directory)
        return directory

    def _move_directory(self) -> None:
        directory = self._detach_directory()
        old = directory.path
        directory.parent, directory.name = self._any_directory(), self._round.new_name("d")
        directory.parent.directories.append(directory)
        self._program.call(os.rename, old, directory.path)

    def _set_policy(self, directory: Directory) -> None:
        own = [
            "--replication",
            str(directory.own_replication),
            "--trash",
            "on" if directory.own_trash else "off",
        ]
        self._cairn(
            "admin",
            "policy",
            self._absolute(directory),
            *(own if directory.own_replication else ["--inherit"]),
        )

    def _change_policy(self, directory: Directory | None = None) -> None:
        directory = directory or self._any_directory()
        if directory.own_replication and self._rng.random() < 0.3:
            directory.own_replication = directory.own_trash = None
        else:
            directory.own_replication = self._rng.choice([1, 1, 2, 3, 3])
            directory.own_trash = self._rng.random() < 0.5
        self._set_policy(directory)

    def _apply_to_existing(self) -> None:
        top = self._rng.choice([self._top, self._any_directory()])
        self._change_policy(top)
        renames = self._plan_renames(top) if top.names() and self._rng.random() < 0.7 else []
        with ThreadPoolExecutor(1) as pool:
            mover = pool.submit(lambda: self._program.call(rename_all, renames))
            self._command("admin", "policy", self._absolute(top), "--existing")
            mover.result()

        for name in top.names():
            self._top.adopt(name)
        self._check_replicas(top.names(), "after --existing")

    def _plan_renames(self, top: Directory) -> list[tuple[str, str]]:
        """Moves files between directories with equal replication, so that the timing decides nothing."""
        renames = []
        for _ in range(RACING_RENAMES):
            lacking = [name for name in top.names() if name.file.replicas_min < name.directory.replication]
            old = self._rng.choice(lacking or top.names())
            alike = [other for other in top.walk() if other.replication == old.directory.replication]
            new = Name(self._rng.choice(alike), self._round.new_name("f"), old.file)
            old.remove()
            new.add()
            renames.append((old.path, new.path))
        return renames

    # --- files ---------------------------------------------------------------------------------------------

    def _create(self) -> None:
        directory = self._any_directory()
        file = File(self._round.new_name("text"), directory.replication)
        name = Name(directory, self._round.new_name("f"), file)
        name.add()
        if self._rng.random() < 0.7:
            self._program.call(store, name.path, file.text)
        else:
            self._cairn("put", "-", self._absolute(name), text=file.text)
        self._check_replicas([name], "after its creation")

    def _write(self) -> None:
        name, text, mode = self._any_name(), self._round.new_name("text"), self._rng.choice("wa")
        name.file.text = text if mode == "w" else name.file.text + text
        self._program.call(store, name.path, text, mode)
        self._check_replicas([name], "after a write")

    def _put(self) -> None:
        name = self._any_name()
        name.file.text = self._round.new_name("text")
        self._top.adopt(name)
        self._cairn("put", "-", self._absolute(name), text=name.file.text)
        self._check_replicas([name], "after a put")

    def _link(self) -> None:
        old = self._any_name()
        new = Name(self._any_directory(), self._round.new_name("f"), old.file)
        new.add()
        self._program.call(os.link, old.path, new.path)

    def _rename(self) -> None:
        old, replaced = self._any_name(), self._any_name()
        new = Name(
            self._rng.choice([old.directory, self._any_directory()]), self._round.new_name("f"), old.file
        )
        if replaced.file is not old.file and self._rng.random() < 0.15:
            new = replaced._replace(file=old.file)
        old.remove()
        new.add()
        if self._rng.random() < 0.7:
            self._program.call(os.rename, old.path, new.path)
        else:
            self._cairn("mv", self._absolute(old), self._absolute(new))

    # --- the trash -----------------------------------------------------------------------------------------

    def _unlink(self) -> None:
        name = self._any_name()
        name.remove()
        if self._rng.random() < 0.5:
            self._program.call(os.unlink, name.path)
        else:
            self._cairn("rm", self._absolute(name))

        if name.directory.has_trash and self._rng.random() < 0.5:
            self._cairn("undelete", self._absolute(name))
            name.add()
            self._check_replicas([name], "after undelete")

    def _delete_tree(self) -> None:
        top = self._detach_directory()
        if self._rng.random() < 0.2:
            self._program.call(shutil.rmtree, top.path)
            return
        self._cairn("rm", "-r", self._absolute(top))
        if top.goes_into_trash():
            self._trash[top.path] = top

    def _restore_tree(self) -> None:
        live = list(self._top.walk())
        paths = [path for path, top in self._trash.items() if top.parent in live and top.path == path]
        if not paths:
            return
        top = self._trash.pop(self._rng.choice(paths))
        assert top.parent
        with self._round.reporting():
            # The command also fails if it leaves out what was deleted in the tree much earlier.
            try:
                self._cairn("undelete", self._absolute(top))
            except Violation as failure:
                if not self._cluster.has(self._absolute(top)):
                    raise Violation("a deleted tree is not in the trash", str(failure)) from None
            top.parent.directories.append(top)
            # What was deleted in the tree just before comes back, too, which depends on the timing.
            for path in [path for path in self._trash if path.startswith(f"{top.path}/")]:
                if self._cluster.has(f"/{self._round.name}/{path}"):
                    del self._trash[path]
            kept = {name.path for name in top.names()} | {directory.path for directory in top.walk()}
            self._program.call(remove_others, top.path, kept)
            self._check_tree(top, "after undelete")
