"""What the programs in a guest share. They run as root on the guest's disk, with `cairn` in their PATH."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

# By default, each store would begin by writing hundreds of MiB.
SMALL_FILES = ["--segment-bytes", "32MiB", "--log-segment-bytes", "8MiB"]


def expect(is_true: bool, otherwise: str) -> None:
    if not is_true:
        sys.exit(otherwise)


def cairn(*words: str) -> bytes:
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run(["cairn", *words], check=False, capture_output=True)
    said = (done.stdout[-2000:] + done.stderr).decode(errors="replace")
    expect(done.returncode == 0, f"`cairn {' '.join(words)}` has failed with {done.returncode}:\n{said}")
    return done.stdout


def start_smallest_cluster() -> None:
    """Starts one master and one chunkserver, so that no second copy can make up for a loss."""
    if Path("cairn-data").exists():
        cairn("up", "--detach")
    else:
        cairn("up", "--detach", "--masters", "1", "--chunkservers", "1", *SMALL_FILES)
        cairn("admin", "policy", "/", "--replication", "1")


def mount(name: str, *options: str) -> Path:
    point = Path("/run", name)
    point.mkdir()
    cairn("mount", "--detach", "--log", f"/run/{name}.log", *options, str(point))
    return point


def with_logs(program: Callable[[], None]) -> None:
    """Runs a program. If it fails, prints the ends of the logs of servers and mounts before its reason."""
    try:
        program()
    except BaseException:
        for log in sorted([*Path("cairn-data").glob("*/log.txt"), *Path("/run").glob("*.log")]):
            print(f"-- {log}", *log.read_text(errors="replace").splitlines()[-8:], sep="\n")
        raise


def report(text: str) -> None:
    print(f"ok on Linux {os.uname().release}: {text}")
