"""A mount, and the ways in which it can end."""

import os
import shlex
import signal
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from .processes import children_of, process_of_mount
from .waiting import until


@dataclass
class Mount:
    """`Cluster.mount` and `Cluster.mount_detached` make these."""

    point: Path
    command: list[str | Path]
    # The keeper, unless the mount is detached.
    process: "subprocess.Popen[bytes] | None" = None
    has_ended: bool = False

    def keeper(self) -> int:
        """The process that starts the workers."""
        pid = self.process.pid if self.process else process_of_mount(self.point, is_worker=False)
        assert pid, f"no process serves {self.point}"
        return pid

    def worker(self) -> int:
        """The process that answers the kernel."""
        return until("a worker", lambda: children_of(self.keeper()))[-1]

    def crash_worker(self) -> None:
        """Kills the worker, and returns when the next one serves."""
        worker = self.worker()
        os.kill(worker, signal.SIGKILL)
        until("the next worker", lambda: self.worker() != worker)
        os.getxattr(self.point, "system.cairn.mount")

    def kill(self) -> None:
        """Ends the mount as a crash of its machine would. Calls that wait for it fail. This needs root."""
        if self.has_ended:
            return
        self.has_ended = True

        keeper = self.keeper()
        for pid in [keeper, *children_of(keeper)]:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

        # This fails if the keeper has ended by itself, and unmounted.
        subprocess.run(["umount", "--no-canonicalize", "--internal-only", "-fl", self.point], check=False)
        if self.process:
            self.process.wait()

    def unmount(self) -> None:
        """Fails if the mount is still in use. This needs root."""
        subprocess.run(["umount", self.point], check=True)
        self.has_ended = True

    def unmount_lazily(self) -> None:
        if not self.has_ended:
            subprocess.run(["fusermount3", "-uzq", self.point], check=False)
        self.has_ended = True

    def remount_line(self) -> str:
        """A line for a shell, by which another program replaces this mount after it has killed it."""
        assert not self.process, "only the command of a detached mount returns"
        return f"umount -l {shlex.quote(str(self.point))}; {shlex.join(map(str, self.command))}"
