"""A cluster on loopback with its gateways, S3 keys and mounts, made by the commands that a user would run."""

import json
import os
import re
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from .gateway import Gateway, Key, read_env
from .mount import Mount
from .processes import CAIRN, children_of, command_line
from .waiting import until

SIZES = ("--chunkservers", "3", "--segment-bytes", "64MiB", "--log-segment-bytes", "16MiB")


class Cluster:
    """All files are in `home`: the servers in the directory `name`, and beside it credentials, logs and mounts."""

    def __init__(self, home: Path, name: str = "c", command_seconds_max: float | None = None) -> None:
        self.home = home
        self.dir = home / name
        self.command_seconds_max = command_seconds_max
        # The words with which each command begins.
        self.program: list[str | Path] = [CAIRN]
        self.children: list[subprocess.Popen[bytes]] = []
        self.mounts: list[Mount] = []
        self.restarted: dict[str, int] = {}

    def start_servers(self, *options: str) -> None:
        """Runs `cairn up` with only these options."""
        self.run("up", "--detach", "--dir", self.dir, *options)

    def start(self, *options: str, sizes: Sequence[str] = SIZES) -> None:
        """Starts the servers and a gateway."""
        self.start_servers("--s3", "127.0.0.1:0", *sizes, *options)
        self.s3_variables = read_env(self.dir / "gateway/env")
        self.url = self.s3_variables["AWS_ENDPOINT_URL"]
        self.key = Key.read(self.dir / "gateway/env")

    def stop(self) -> None:
        for mount in self.mounts:
            mount.unmount_lazily()
        for child in self.children:
            child.kill()
            child.wait()
        if (self.dir / "up.lock").exists():
            self.run("down", "--dir", self.dir)

    def panics(self) -> list[bytes]:
        """The lines of all logs that report a panic."""
        lines = (line for log in logs_in(self.home) for line in log.read_bytes().splitlines())
        return [line for line in lines if b" panicked at " in line]

    def attempt(self, *args: str | Path, data: bytes = b"") -> "subprocess.CompletedProcess[bytes]":
        """Runs a command, as the administrator unless it has `--cluster`."""
        env = {**os.environ, "CAIRN_CLUSTER": str(self.dir)}
        return subprocess.run(
            [*self.program, *args],
            input=data,
            capture_output=True,
            cwd=self.home,
            env=env,
            timeout=self.command_seconds_max,
            check=False,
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
            command: list[str | Path] = ["setpriv", "--pdeathsig", "TERM", *self.program, *args]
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

        return Gateway(until("the address of a gateway", address)[1], process, log)

    def mount(self, *options: str, client: str | None = None) -> Mount:
        """Mounts the cluster as the administrator, or as the client of this name."""
        point = self.home / f"mnt{len(self.children)}"
        point.mkdir()
        log = point.with_suffix(".log")
        credentials = f"{client}.toml" if client else self.dir
        args: list[str | Path] = ["--cluster", credentials, "mount", *options, point]
        process = self.spawn(log, *args)
        mount = Mount(point, [*self.program, *args], process)
        self.mounts.append(mount)

        def is_mounted() -> bool:
            assert process.poll() is None, log.read_text()
            return point.is_mount()

        until("a mount", is_mounted)
        return mount

    def mount_detached(self, name: str, *options: str) -> Mount:
        """Mounts the cluster with `--detach`, as the administrator, at this name in `home`."""
        point = self.home / name
        point.mkdir(exist_ok=True)
        log = self.home / f"{name}.log"
        args: list[str | Path] = ["--cluster", self.dir, "mount", "--detach", "--log", log, *options, point]
        self.run(*args)
        mount = Mount(point, [*self.program, *args])
        self.mounts.append(mount)
        return mount

    def leader(self) -> str:
        return f"m{self.json('admin', 'status')[0]['leader']}"

    def pids_of(self, server: str) -> list[int]:
        """The process of a server such as `m1` or `cs2`, and its worker."""
        config = bytes(self.dir.resolve() / server / "config.toml")
        of_up = children_of(int((self.dir / "up.lock").read_text()))
        found = (pid for pid in of_up if config in command_line(pid))
        pid = self.restarted.get(server) or next(found)
        return [pid, *children_of(pid)]

    def signal(self, server: str, number: signal.Signals) -> None:
        # The worker comes first, since it ends by itself after its parent.
        for pid in reversed(self.pids_of(server)):
            os.kill(pid, number)

    def restart(self, server: str) -> "subprocess.Popen[bytes]":
        """Starts a server that was killed."""
        role = "master" if server.startswith("m") else "chunkserver"
        home = self.dir / server
        process = self.spawn(home / "log.txt", role, "--config", home / "config.toml")
        self.restarted[server] = process.pid
        return process

    def wait_until_healthy(self) -> None:
        until("a healthy cluster", lambda: self.attempt("admin", "status").returncode == 0)


def logs_in(home: Path) -> list[Path]:
    """The logs of a cluster's servers, gateways and mounts. This does not look into mounts, which may hang."""
    return [*home.glob("*.log"), *home.glob("c*/*.log"), *home.glob("c*/*/log.txt")]
