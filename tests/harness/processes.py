"""Finds the binary under test, and its processes."""

import os
from contextlib import suppress
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]
CAIRN = Path(os.environ.get("CAIRN") or TOP / "target/debug/cairn").resolve()


def children_of(pid: int) -> list[int]:
    children: list[int] = []
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        # A thread can end meanwhile.
        with suppress(FileNotFoundError, ProcessLookupError):
            children += map(int, file.read_text().split())
    return children


def command_line(pid: int) -> bytes:
    """The arguments of a process, or nothing if it has ended."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return b""


def process_of_mount(point: Path, *, is_worker: bool) -> int | None:
    """The worker or the keeper of a mount that was made with this path."""
    for process in Path("/proc").glob("[0-9]*"):
        try:
            words = (process / "cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        has_keeper = any(word.startswith(b"--worker-of") for word in words)
        if b"mount" in words and bytes(point) in words and has_keeper == is_worker:
            return int(process.name)
    return None
