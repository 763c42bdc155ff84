"""Runs in a guest: the first commands of the README, with its cluster of eight servers."""

import random
import subprocess
from pathlib import Path

from inside import SMALL_FILES, cairn, expect, mount, report, with_logs


def main() -> None:
    # The README stores the binary, but a debug build is too large for an emulated machine.
    stored, written = random.randbytes(3_000_000), random.randbytes(300_000)
    Path("hello").write_bytes(stored)
    cairn("up", "--detach", *SMALL_FILES)
    cairn("put", "hello", "/hello")
    expect(cairn("get", "/hello", "-") == stored, "`get` returns other bytes than `put` has stored")
    point = mount("mnt")
    expect((point / "hello").read_bytes() == stored, "the mount shows other bytes than `put` has stored")
    (point / "answer").write_bytes(written)
    expect(cairn("get", "/answer", "-") == written, "`get` returns other bytes than the mount has stored")
    subprocess.run(["umount", point], check=True)
    cairn("down")
    report("up, put, get, mount and down")


with_logs(main)
