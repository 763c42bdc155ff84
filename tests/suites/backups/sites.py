"""A small cluster with a mount, and a directory in it."""

import json
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness import PATIENCE, Cluster, require, until
from harness.processes import children_of

from commands import Command, Result
from trees import Tree, read_tree
from verdicts import Record

SIZES = ["--masters", "1", "--chunkservers", "1", "--segment-bytes", "16MiB", "--log-segment-bytes", "8MiB"]


class Site(Cluster):
    def __init__(self, home: Path, name: str, build: Path, record: Record) -> None:
        super().__init__(home, f"c-{name}", command_seconds_max=2 * PATIENCE)
        self.name, self.build, self.record = name, build, record
        self.program = [build]
        self._master = 1
        self._running: dict[str, subprocess.Popen[bytes]] = {}

        # `cairn up` only makes the directories, since single servers are replaced later.
        self.start_servers(*SIZES)
        self.stop()
        self._running["m1"] = self.restart("m1")
        self._start_chunkserver()
        self._mount()

    def _mount(self) -> None:
        self.point = self.mount_detached(self.name, "--strict").point

    def _start_chunkserver(self) -> None:
        self._running["cs1"] = self.restart("cs1")
        self._wait_for_store()

    def _wait_for_store(self) -> None:
        until("a store", lambda: any(store["up"] for store in self.stores()), every=0.5)

    def _end(self, server: str) -> None:
        process = self._running.pop(server)
        workers = [Path(f"/proc/{pid}") for pid in children_of(process.pid)]
        process.terminate()
        process.wait(PATIENCE)
        until(f"the end of {server}", lambda: not any(worker.exists() for worker in workers))

    def close(self) -> None:
        """Waits for all processes, since the processor time of others would not be counted."""
        keeper = Path(f"/proc/{self.mounts[-1].keeper()}")
        self.mounts[-1].unmount_lazily()
        until("the end of a mount", lambda: not keeper.exists())
        for server in sorted(self._running):
            self._end(server)
        panics = self.panics()
        self.record.expect(not panics, "a server or a mount panics", panics)

    def stores(self) -> list[Any]:
        return [json.loads(line) for line in self.attempt("--json", "admin", "servers").stdout.splitlines()]

    def resize(self, capacity_bytes: int) -> None:
        """Restarts the store with this size. With 0, it has that of its file system."""
        before = self.stores()[0]["capacity"]
        self._end("cs1")
        config = self.dir / "cs1/config.toml"
        rest = re.sub(r"(?m)^capacity_bytes.*\n", "", config.read_text())
        config.write_text(f"capacity_bytes = {capacity_bytes}\n{rest}")
        self._start_chunkserver()
        until("the new size", lambda: not 0.5 < self.stores()[0]["capacity"] / before < 2, every=0.5)

    def restore(self, backup: Path) -> None:
        """Replaces the master, as docs/backup.md describes it."""
        self.mounts[-1].unmount()
        old = self.dir / f"m{self._master}"
        self._end(old.name)
        self._master += 1
        config = self.dir / f"m{self._master}/config.toml"
        config.parent.mkdir()
        kept = re.findall(r"(?m)^(?:cluster|listen|dir) = .*\n", (old / "config.toml").read_text())
        config.write_text("".join([f"id = {self._master}\n", *kept]))

        credential = old / "data/credential.toml"
        report = self.run("master", "--config", config, "--recover", backup, "--credential", credential)
        self.record.note(f"{self.name} is restored: {'; '.join(report.decode().splitlines()[2:])}")
        self._running[config.parent.name] = self.restart(config.parent.name)
        self._wait_for_store()
        finish = ["admin", "certs", "rotate", "--finish"]
        until("the end of the old certificates", lambda: self.attempt(*finish).returncode == 0, every=1)
        self._mount()


@dataclass(frozen=True)
class Side:
    """A directory of a site. Commands for it are typed with `program`, which may be another build than the site's."""

    site: Site
    path: str
    program: Path

    @property
    def top(self) -> Path:
        return self.site.point / self.path.lstrip("/")

    def start(self, *args: str) -> Command:
        return Command(
            [self.program, "--cluster", self.site.dir.name, *args], self.site.home, self.site.record
        )

    def attempt(self, *args: str, data: bytes = b"") -> Result:
        return self.start("--json", *args).finish(data)

    def run(self, *args: str, data: bytes = b"") -> Result:
        name = " ".join(word for word in args[:2] if word != self.path)
        return self.attempt(*args, data=data).require_ok(f"`{name}`")

    def tree(self, snapshot: str | None = None) -> Tree:
        return read_tree(self.top / ".snapshot" / snapshot if snapshot else self.top)

    def snapshots(self, prefix: str = "") -> list[str]:
        return sorted(path.name for path in self.top.glob(f".snapshot/{prefix}*"))

    def take_snapshot(self, name: str) -> Tree:
        self.run("snapshot", "create", self.path, name)
        return self.tree()

    def delete_snapshots(self, *names: str) -> None:
        if names:
            self.run("snapshot", "delete", "--force", self.path, *names)
            require(set(names).isdisjoint(self.snapshots()), "a deleted snapshot is still there", names)

    def status(self) -> Any:
        """The object of its mirror, or an empty one."""
        return next(iter(self.run("mirror", "status", self.path).objects()), {})

    def find_kept(self, tree: Tree) -> str:
        """The `diverged` snapshot that has this state."""
        names = self.snapshots("diverged-")
        found = next((name for name in reversed(names) if self.tree(name) == tree), "")
        require(found, "what only one side had is in no `diverged` snapshot", names)
        return found
