"""Runs in a guest: checks what can go wrong only where the kernel lacks a feature.

Linux 5.10 cannot expire cached names, refuses the io_uring of a store, and has no O_DIRECT on tmpfs.
"""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from inside import SMALL_FILES, expect, mount, report, start_smallest_cluster, with_logs

CGROUPS = Path("/sys/fs/cgroup")
# Seconds after which the kernel's time for a cached name is over (`CACHE_MS`), with a margin.
CACHE_IS_OVER = 0.6


class Throttle:
    """Limits the processor time of some processes, as a busy machine does."""

    def __init__(self, name: str, running_ms: int, period_ms: int) -> None:
        (CGROUPS / "cgroup.subtree_control").write_text("+cpu")
        self._group = CGROUPS / name
        self._group.mkdir()
        (self._group / "cpu.max").write_text(f"{running_ms * 1000} {period_ms * 1000}")

    def add(self, process: int) -> None:
        (self._group / "cgroup.procs").write_text(str(process))

    def lift(self) -> None:
        (self._group / "cpu.max").write_text("max")


@contextmanager
def spinner() -> Iterator[int]:
    """A process that uses all the time that it gets."""
    with subprocess.Popen(["sh", "-c", "while :; do :; done"]) as process:
        try:
            yield process.pid
        finally:
            process.kill()


def worker_of(point: Path) -> int:
    for process in Path("/proc").glob("[0-9]*"):
        words = (process / "cmdline").read_text().split("\0")
        if str(point) in words and any(word.startswith("--worker-of=") for word in words):
            return int(process.name)
    raise SystemExit(f"no worker serves {point}")


def path_of(descriptor: int) -> Path:
    """The kernel adds "(deleted)" once it has dropped the name."""
    return Path(f"/proc/self/fd/{descriptor}").readlink()


def late_answers_leave_names_in_place(here: Path) -> None:
    directory, cover = here / "read", Path("/run/cover")
    directory.mkdir()
    cover.write_text("cover")
    covered, opened = directory / "covered", directory / "opened"
    covered.touch()
    opened.touch()
    subprocess.run(["mount", "--bind", cover, covered], check=True)
    throttle = Throttle("worker", running_ms=4, period_ms=50)
    with opened.open() as file:
        throttle.add(worker_of(here))
        end = time.monotonic() + 3
        while time.monotonic() < end:
            for path in directory.iterdir():
                path.stat()
        throttle.lift()
        expect(covered.read_text() == "cover", "reading has unmounted a bind mount")
        expect(path_of(file.fileno()) == opened, "reading has made an open file seem deleted")
    report("a mount that answers late unmounts nothing")


def renamed_files_keep_their_names(here: Path, there: Path) -> None:
    for name in ["calm", "busy"]:
        (here / name).mkdir()
    is_done = threading.Event()

    def change() -> None:
        while not is_done.is_set():
            (there / "busy/other").mkdir()
            (there / "busy/other").rmdir()

    changer = threading.Thread(target=change, daemon=True)
    changer.start()
    wrong = 0
    for number in range(10):
        old, new = here / f"calm/{number}", here / f"busy/{number}"
        with old.open("w") as file:
            old.stat()
            old.rename(new)
            # The mount notifies the kernel after its answer.
            time.sleep(0.05)
            wrong += path_of(file.fileno()) != new
    is_done.set()
    changer.join()
    expect(not wrong, f"renames have made {wrong} open files seem deleted")
    report("open files keep their names after a rename")


def look_and_stand_still(path: Path, worker: int, throttle: Throttle) -> int:
    """Starts a process that looks for a path. It gets no processor from before the mount answers until `lift`."""
    os.kill(worker, signal.SIGSTOP)
    program = os.fork()
    if program == 0:
        os._exit(path.exists())
    while "[fuse]" not in Path(f"/proc/{program}/stack").read_text():
        time.sleep(0.001)
    throttle.add(program)
    os.kill(worker, signal.SIGCONT)
    return program


def slow_programs_hide_no_names(here: Path, there: Path) -> None:
    (here / "new").mkdir()
    worker = worker_of(here)
    for name in map(str, range(5)):
        throttle = Throttle(f"program{name}", running_ms=1, period_ms=1000)
        with spinner() as process:
            # The spinner uses up the time of the group. Meanwhile the mount caches the directory.
            throttle.add(process)
            for _ in range(5):
                time.sleep(0.02)
                (here / "new/absent").exists()
            program = look_and_stand_still(here / "new" / name, worker, throttle)
            for _ in range(6):
                time.sleep(CACHE_IS_OVER / 6)
                (here / "new").stat()
            (there / "new" / name).mkdir()
            throttle.lift()
        os.waitpid(program, 0)
        expect((here / "new" / name).exists(), "a name is absent although another mount has created it")
    report("a program that stands still hides no new name")


def advice_names_the_needed_kernel() -> None:
    said = subprocess.run(["cairn", "admin", "doctor"], check=False, capture_output=True, text=True).stdout
    expect("install Linux 5.19" in said, f"the doctor does not name the kernel that io_uring needs:\n{said}")
    expect("Linux 5.19" in Path("cairn-data/cs1/log.txt").read_text(), "the chunkserver does not name that kernel")
    report("doctor and chunkserver name the kernel that io_uring needs")


def tmpfs_is_refused_with_the_reason() -> None:
    command = ["cairn", "up", "--detach", "--dir", "/run/cluster", "--masters", "1", "--chunkservers", "1", *SMALL_FILES]
    said = subprocess.run(command, check=False, capture_output=True, text=True).stderr
    expect("does not support O_DIRECT" in said, f"`cairn up` on tmpfs does not name O_DIRECT:\n{said}")
    report("`cairn up` says why it cannot use tmpfs")


def main() -> None:
    start_smallest_cluster()
    here, there = mount("here"), mount("there")
    checks = [
        lambda: late_answers_leave_names_in_place(here),
        lambda: renamed_files_keep_their_names(here, there),
        lambda: slow_programs_hide_no_names(here, there),
        advice_names_the_needed_kernel,
        tmpfs_is_refused_with_the_reason,
    ]
    failed = 0
    for check in checks:
        try:
            check()
        except SystemExit as failure:
            print(f"wrong: {failure}")
            failed += 1
    expect(not failed, f"{failed} of {len(checks)} checks have failed")


with_logs(main)
