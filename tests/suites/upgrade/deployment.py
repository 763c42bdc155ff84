"""A cluster whose servers and clients are replaced one by one, each by the binary of a chosen build."""

import json
import os
import shutil
import subprocess
import sys
import threading
from dataclasses import dataclass
from pathlib import Path
from signal import SIGTERM, Signals
from typing import Any

from harness import PATIENCE, Cluster, until
from harness.processes import children_of

MASTERS = ["m1", "m2", "m3"]
CHUNKSERVERS = ["cs1", "cs2", "cs3", "cs4"]
GATEWAY_ADDRESS = "127.0.0.1:9000"
# Seconds between two looks that each start a command.
POLL_SECONDS = 0.3
LOG_LINES_SHOWN = 10


@dataclass(frozen=True)
class Build:
    name: str
    binary: Path
    mutant: str | None

    @staticmethod
    def copied(source: Path, home: Path, name: str, mutant: str | None = None) -> "Build":
        """Each build gets a file of its own, by which its processes are recognized."""
        binary = home / name / "cairn"
        binary.parent.mkdir()
        shutil.copy(source, binary)
        return Build(name, binary, mutant)

    def program(self) -> list[str | Path]:
        return ["env", f"CAIRN_MUTANT={self.mutant}", self.binary] if self.mutant else [self.binary]

    def check_process(self, what: str, pid: int) -> None:
        for each in [pid, *children_of(pid)]:
            running = Path(f"/proc/{each}/exe")
            assert running.samefile(self.binary), f"{what} runs {running.readlink()}, not {self.binary}"


class Deployment(Cluster):
    """Commands, and all processes that start, use the build that was installed last."""

    def __init__(self, home: Path, build: Build) -> None:
        super().__init__(home, command_seconds_max=PATIENCE)
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        # A mount restarts its worker from the path at which it was started.
        self._mount_binary = home / "installed-cairn"
        self.install(build)

    def install(self, build: Build) -> None:
        self.build = build
        self.program = build.program()
        self._mount_binary.unlink(missing_ok=True)
        self._mount_binary.hardlink_to(build.binary)

    def create(self) -> None:
        """`cairn up` only makes the directories, since it would run all servers with one binary."""
        counts = ["--masters", str(len(MASTERS)), "--chunkservers", str(len(CHUNKSERVERS))]
        racks = ["--racks", str(len(CHUNKSERVERS))]
        self.start(*counts, *racks, sizes=["--segment-bytes", "16MiB", "--log-segment-bytes", "8MiB"])
        self.stop()

        for server in MASTERS + CHUNKSERVERS:
            self.launch(server)
        self.wait_for_masters()
        self.wait_for_stores()
        for server in MASTERS + CHUNKSERVERS:
            self.check_build(server)

    def launch(self, server: str) -> None:
        self._watch(server, self.restart(server), self.dir / server / "log.txt")

    def end(self, server: str, how: Signals = SIGTERM) -> None:
        process = self._running.pop(server)
        workers = [Path(f"/proc/{pid}") for pid in children_of(process.pid)]
        process.send_signal(how)
        process.wait(PATIENCE)
        until(f"the end of {server}", lambda: not any(worker.exists() for worker in workers))

    def _watch(self, server: str, process: "subprocess.Popen[bytes]", log: Path) -> None:
        """Ends the test as soon as the process exits by itself, whatever the main thread waits for."""
        self._running[server] = process
        build = self.build

        def watch() -> None:
            status = process.wait()
            if self._running.get(server) is process:
                lines = log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
                reason = f"wrong: {server} of the {build.name} build has exited with {status}; its log ends:"
                print(reason, *lines, sep="\n    ", file=sys.stderr, flush=True)
                os._exit(1)

        threading.Thread(target=watch, daemon=True).start()

    def check_build(self, server: str) -> None:
        self.build.check_process(server, self._running[server].pid)

    def status(self) -> Any:
        """The command also prints the status if it fails because the cluster is not healthy."""
        return json.loads(self.attempt("--json", "admin", "status").stdout or "{}")

    def of_masters(self, field: str) -> dict[str, int]:
        """A field of each master's status, as soon as all of them answer and one leads."""

        def look() -> dict[str, int] | None:
            status = self.status()
            if status.get("leader") and all(master["answers"] for master in status["masters"]):
                return {f"m{master['id']}": master[field] for master in status["masters"]}
            return None

        return until("all masters answer, and one leads", look, every=POLL_SECONDS)

    def leader(self) -> str:
        number = until("a leader", lambda: self.status().get("leader"), every=POLL_SECONDS)
        return f"m{number}"

    def wait_for_masters(self) -> None:
        """Returns when each master has applied all that any of them has applied by now."""
        latest = max(self.of_masters("applied").values())

        def have_caught_up() -> bool:
            return min(self.of_masters("applied").values()) >= latest

        until("all masters catch up", have_caught_up, every=POLL_SECONDS)

    def wait_for_status(self, field: str, wanted: int) -> None:
        until(f"`{field}` is {wanted}", lambda: self.status().get(field) == wanted, every=POLL_SECONDS)

    def wait_for_stores(self) -> None:
        self.wait_for_status("stores_up", len(CHUNKSERVERS))
        self.run("admin", "repair", "--wait")

    def replace_master(self, master: str, how: Signals = SIGTERM) -> None:
        self.end(master, how)
        self.launch(master)
        self.wait_for_masters()
        self.check_build(master)

    def replace_gateway(self) -> None:
        if "gateway" in self._running:
            self.end("gateway")
        else:
            self.run("admin", "client", "add", "upgraded", "--gateway")

        log = self.home / f"gateway{len(self.children)}.log"
        process = self.spawn(log, "--cluster", "upgraded.toml", "s3", "--listen", GATEWAY_ADDRESS)
        self._watch("gateway", process, log)
        until("the gateway serves", lambda: "serving S3" in log.read_text())
        self.check_build("gateway")

    def mount_both(self) -> None:
        """Only the mount `upgraded` follows later installations."""
        self.bystander = self.mount_detached("bystander")
        self.program = [self._mount_binary]
        self.upgraded = self.mount_detached("upgraded")
        self.program = self.build.program()
        for mount in [self.bystander, self.upgraded]:
            self.build.check_process(mount.point.name, mount.worker())

    def restart_mount(self) -> None:
        self.run("mount", "--restart", self.upgraded.point)
        self.build.check_process("the restarted mount", self.upgraded.worker())
