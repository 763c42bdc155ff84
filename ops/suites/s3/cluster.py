"""A cluster on loopback with its gateways, S3 keys and mounts, made by the commands that a user would run."""

import json
import os
import re
import shlex
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

CAIRN = Path(os.environ.get("CAIRN", Path(__file__).parents[3] / "target/debug/cairn")).resolve()
# Seconds after which something that takes a moment on an idle machine counts as failed.
PATIENCE = 90.0
SIZES = ("--chunkservers", "3", "--segment-bytes", "64MiB", "--log-segment-bytes", "16MiB")

T = TypeVar("T")


def wait_for(what: str, look: Callable[[], T | None], within: float = PATIENCE) -> T:
    """Returns the first true result of `look`."""
    end = time.monotonic() + within
    while not (found := look()):
        assert time.monotonic() < end, f"waited {within} s for {what}"
        time.sleep(0.05)
    return found


def read_env(file: Path) -> dict[str, str]:
    """The variables that a shell gets from this file."""
    words = shlex.split(file.read_text(), comments=True)
    return dict(word.split("=", 1) for word in words if "=" in word)


@dataclass(frozen=True)
class Key:
    """An S3 key."""

    id: str
    secret: str

    @staticmethod
    def read(file: Path) -> "Key":
        variables = read_env(file)
        return Key(variables["AWS_ACCESS_KEY_ID"], variables["AWS_SECRET_ACCESS_KEY"])


@dataclass(frozen=True)
class Gateway:
    """A running `cairn s3`."""

    url: str
    process: "subprocess.Popen[bytes]"
    log: Path

    def resident_bytes(self) -> int:
        """Its memory, without the pages of the program."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.split("RssAnon:")[1].split()[0]) * 1024


class Cluster:
    """All files are in `home`: the servers in `c`, and beside it credentials, logs and mount points."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.dir = home / "c"
        self.children: list[subprocess.Popen[bytes]] = []
        self.keepers: dict[Path, subprocess.Popen[bytes]] = {}
        self.restarted: dict[str, int] = {}

    def start(self, *options: str, sizes: Sequence[str] = SIZES) -> None:
        self.run("up", "--s3", "127.0.0.1:0", "--detach", "--dir", self.dir, *sizes, *options)
        self.url = read_env(self.dir / "gateway/env")["AWS_ENDPOINT_URL"]
        self.key = Key.read(self.dir / "gateway/env")

    def stop(self) -> None:
        for point in self.keepers:
            subprocess.run(["fusermount3", "-uzq", point], check=False)
        for child in self.children:
            child.kill()
            child.wait()
        if (self.dir / "up.lock").exists():
            self.run("down", "--dir", self.dir)

    def attempt(self, *args: str | Path, data: bytes = b"") -> "subprocess.CompletedProcess[bytes]":
        """Runs a command, as the administrator unless it has `--cluster`."""
        env = {**os.environ, "CAIRN_CLUSTER": str(self.dir)}
        return subprocess.run(
            [CAIRN, *args], input=data, capture_output=True, cwd=self.home, env=env, check=False
        )

    def run(self, *args: str | Path, data: bytes = b"") -> bytes:
        done = self.attempt(*args, data=data)
        assert done.returncode == 0, f"cairn {args}: {done.stderr.decode()}"
        return done.stdout

    def json(self, *args: str) -> list[Any]:
        return [json.loads(line) for line in self.run("--json", *args).splitlines()]

    def has(self, path: str) -> bool:
        done = self.attempt("stat", path)
        assert done.returncode == 0 or b"no such" in done.stderr.lower(), done.stderr
        return done.returncode == 0

    def add_key(self, name: str, path: str, *options: str) -> Key:
        self.run("admin", "client", "add", name, "--s3", "--path", path, *options)
        return Key.read(self.home / f"{name}.env")

    def spawn(self, log: Path, *args: str | Path) -> "subprocess.Popen[bytes]":
        """Starts a command that ends with the calling thread at the latest."""
        with log.open("ab") as out:
            command: list[str | Path] = ["setpriv", "--pdeathsig", "TERM", CAIRN, *args]
            child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out, cwd=self.home)
        self.children.append(child)
        return child

    def start_gateway(
        self, *options: str | Path, path: str | None = None, listen: str = "127.0.0.1:0"
    ) -> Gateway:
        name = f"gw{len(self.children)}"
        self.run("admin", "client", "add", name, "--gateway", *(["--path", path] if path else []))
        log = self.home / f"{name}.log"
        process = self.spawn(log, "--cluster", f"{name}.toml", "s3", "--listen", listen, *options)

        def address() -> re.Match[str] | None:
            assert process.poll() is None, log.read_text()
            return re.search(r"serving S3 on (https?://[\d.:]+)\s", log.read_text())

        return Gateway(wait_for("the address of a gateway", address)[1], process, log)

    def mount(self, *options: str, client: str | None = None) -> Path:
        """Mounts the cluster as the administrator, or as the client of this name."""
        point = self.home / f"mnt{len(self.children)}"
        point.mkdir()
        log, credentials = point.with_suffix(".log"), f"{client}.toml" if client else self.dir
        process = self.keepers[point] = self.spawn(log, "--cluster", credentials, "mount", *options, point)

        def is_mounted() -> bool:
            assert process.poll() is None, log.read_text()
            return point.is_mount()

        wait_for("a mount", is_mounted)
        return point

    def worker_of(self, point: Path) -> int:
        """The process that serves a mount."""
        return wait_for("a worker", lambda: children_of(self.keepers[point].pid))[-1]

    def crash_worker(self, point: Path) -> None:
        """Kills the worker of a mount, and returns when the next one serves."""
        worker = self.worker_of(point)
        os.kill(worker, signal.SIGKILL)
        wait_for("the next worker", lambda: self.worker_of(point) != worker)
        os.getxattr(point, "system.cairn.mount")

    def kill_mount(self, point: Path) -> None:
        """Ends a mount as a crash of its machine would. Calls that wait for it fail. This needs root."""
        keeper = self.keepers.pop(point)
        workers = children_of(keeper.pid)
        keeper.kill()
        for worker in workers:
            with suppress(ProcessLookupError):
                os.kill(worker, signal.SIGKILL)
        # This fails if the keeper has ended by itself, and unmounted.
        subprocess.run(["umount", "--no-canonicalize", "--internal-only", "-fl", point], check=False)
        keeper.wait()

    def leader(self) -> str:
        return f"m{self.json('admin', 'status')[0]['leader']}"

    def pids_of(self, server: str) -> list[int]:
        """The process of a server such as `m1` or `cs2`, and its worker."""
        config = bytes(self.dir.resolve() / server / "config.toml")
        of_up = children_of(int((self.dir / "up.lock").read_text()))
        found = (pid for pid in of_up if config in Path(f"/proc/{pid}/cmdline").read_bytes())
        pid = self.restarted.get(server) or next(found)
        return [pid, *children_of(pid)]

    def signal(self, server: str, number: signal.Signals) -> None:
        # The worker comes first, since it ends by itself after its parent.
        for pid in reversed(self.pids_of(server)):
            os.kill(pid, number)

    def restart(self, server: str) -> None:
        """Starts a server that was killed."""
        role = "master" if server.startswith("m") else "chunkserver"
        home = self.dir / server
        self.restarted[server] = self.spawn(home / "log.txt", role, "--config", home / "config.toml").pid

    def wait_until_healthy(self) -> None:
        wait_for("a healthy cluster", lambda: self.attempt("admin", "status").returncode == 0)


def children_of(pid: int) -> list[int]:
    children: list[int] = []
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        # A thread can end meanwhile.
        with suppress(FileNotFoundError, ProcessLookupError):
            children += map(int, file.read_text().split())
    return children
