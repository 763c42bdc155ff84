#!/usr/bin/env python3
"""Runs Cairn on another kernel, in a machine that QEMU emulates.

  readme       the first commands of the README
  power-cuts   programs write while the power of all servers is cut; each confirmed write must be there afterwards
  old-kernel   what can go wrong only where the kernel lacks a feature; use it with `--kernel bullseye-security`
  nfs          a mount, exported by the kernel and by Ganesha; use it with `--kernel bookworm-backports`

It needs Debian on x86-64, with the packages qemu-system-x86, busybox-static and e2fsprogs.
For `nfs`, it also needs acl, nfs-kernel-server and nfs-ganesha-vfs.
"""

import argparse
import os
import random
import shutil
import signal
import sys
import tempfile
import threading
import time
from pathlib import Path

from disk import Disk
from guest import Failure, Guest, Host
from kernel import prepare

TARGET = Path(__file__).resolve().parents[3] / "target"
# Before a cut, each writer makes at least so many steps, and then the disk makes at most so many flushes.
STEPS_MIN = 8
FLUSHES_MAX = 40
# Seconds from the flush that never ends to the cut. A correct server confirms nothing new meanwhile, however long that is.
STALL = 1


def run(host: Host, disk: Disk, program: list[str]) -> None:
    with Guest(host, disk, program) as guest:
        for line in guest.lines():
            print(line, flush=True)


def switch_off_when_stalled(guest: Guest, disk: Disk) -> None:
    disk.is_stalled.wait()
    time.sleep(STALL)
    guest.switch_off()


def write_until_cut(guest: Guest, disk: Disk, ignores_flushes: bool) -> dict[str, int]:
    """Returns how many steps each writer has confirmed."""
    counts: dict[str, int] = {}
    is_ending = False
    threading.Thread(target=switch_off_when_stalled, args=[guest, disk], daemon=True).start()
    for line in guest.lines():
        match line.split():
            case ["writing", *writers]:
                counts = dict.fromkeys(writers, 0)
                if ignores_flushes:
                    disk.ignore_flushes()
            case ["confirmed", writer]:
                counts[writer] += 1
                if not is_ending and min(counts.values()) >= STEPS_MIN:
                    is_ending = True
                    disk.stall_after(random.randrange(FLUSHES_MAX))
            case _:
                print(line, flush=True)
    return counts


def power_cuts(host: Host, cuts: int, ignores_flushes: bool) -> None:
    disk, confirmed = Disk(), list[str]()
    for _ in range(cuts):
        with Guest(host, disk, ["writers.py", "write", *confirmed]) as guest:
            confirmed += [f"{writer}={steps}" for writer, steps in write_until_cut(guest, disk, ignores_flushes).items()]
    run(host, disk, ["writers.py", "check", *confirmed])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checks", nargs="+", choices=["readme", "power-cuts", "old-kernel", "nfs"])
    parser.add_argument("--kernel", default="bookworm-security", help="a suite of Debian, or a .deb file (%(default)s)")
    parser.add_argument("--cairn", default=os.environ.get("CAIRN", TARGET / "debug/cairn"), help="the binary (%(default)s)")
    parser.add_argument("--cuts", type=int, default=3, help="the number of power cuts (%(default)s)")
    parser.add_argument("--ignore-flushes", action="store_true", help="the disk lies, so power-cuts must fail")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    # The guest has a /run of its own.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        work = Path(name)
        shutil.copy(arguments.cairn, work / "cairn")
        host = Host(prepare(arguments.kernel, TARGET / "kernels", work, "nfs" in arguments.checks), work)
        for check in arguments.checks:
            try:
                if check == "power-cuts":
                    power_cuts(host, arguments.cuts, arguments.ignore_flushes)
                elif check == "nfs":
                    for server, version in [("kernel", "3"), ("kernel", "4.2"), ("ganesha", "4.0")]:
                        run(host, Disk(), ["nfs.py", server, version])
                else:
                    run(host, Disk(), [check.replace("-", "_") + ".py"])
            except Failure as failure:
                sys.exit(f"{check} has failed: {failure}")


if __name__ == "__main__":
    main()
