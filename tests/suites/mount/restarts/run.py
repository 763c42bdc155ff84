#!/usr/bin/env python3
"""Replaces the worker of a mount again and again while programs use it, and checks what they see.

usage: run.py restart|kill COUNT MOUNT OTHER

MOUNT and OTHER are two mounts of the same directory. `restart` uses `cairn mount --restart`, and `kill` SIGKILL.
"""

import multiprocessing
import os
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3]))

from harness import Runner, Violation, require
from harness.processes import process_of_mount
from loads import LOADS, Load, make_names, random_programs

# Seconds after which a program or the mount counts as hung.
HANGS = 600


def worker_of(point: Path) -> int:
    """The process that answers the kernel. The mount must have been made with this path."""
    worker = process_of_mount(point, is_worker=True)
    if not worker:
        raise Violation(f"no worker serves {point}")
    return worker


def run_load(program: Callable[[Load], str], load: Load) -> None:
    print(f"{program.__name__}: {program(load)}, {load.failures} errors", flush=True)


def longest_call(directory: Path, stop: threading.Event, pauses: list[float]) -> None:
    """Makes changes one after another, and notes how long the slowest has taken."""
    while not stop.wait(0.005):
        began = time.monotonic()
        (directory / "probe").mkdir()
        (directory / "probe").rmdir()
        pauses.append(time.monotonic() - began)


def replace(how: str, cairn: str, point: Path) -> None:
    if how == "restart":
        subprocess.run([cairn, "mount", "--restart", point], check=True, stdout=subprocess.DEVNULL)
    else:
        os.kill(worker_of(point), signal.SIGKILL)
        # This returns when the next worker serves.
        os.getxattr(point, "system.cairn.mount")


def main() -> None:
    runner = Runner(__doc__)
    runner.add_argument("how", choices=["restart", "kill"])
    runner.add_argument("count", type=int)
    runner.add_argument("mount", type=Path)
    runner.add_argument("other", type=Path)
    runner.add_argument("--cairn", default="cairn", help="the program")
    runner.add_argument("--names", type=int, default=100_000, help="size of the directory for `rm -r`")
    runner.add_argument("--idle", action="store_true", help="measure the pause of a restart, without other programs")
    args = runner.parse_args()
    print(f"seed {args.seed}", flush=True)
    rng, name, may_fail = random.Random(args.seed), f"restarts.{os.getpid()}", args.how == "kill"
    programs = [] if args.idle else LOADS if may_fail else [*LOADS, random_programs]
    (args.other / name).mkdir()
    stop, running = multiprocessing.Event(), []
    for program in programs:
        (args.other / name / program.__name__).mkdir()
    if programs:
        make_names(args.other / name / "removal" / "many", args.names)
    for program in programs:
        here, there = (point / name / program.__name__ for point in [args.mount, args.other])
        load = Load(here, there, may_fail, args.names, random.Random(rng.random()), stop)
        running.append(multiprocessing.Process(target=run_load, args=(program, load), name=program.__name__, daemon=True))
        running[-1].start()
    pauses: list[float] = []
    probe_stop = threading.Event()
    probe = threading.Thread(target=longest_call, args=(args.mount / name, probe_stop, pauses), daemon=True)
    if args.idle:
        probe.start()
    for _ in range(args.count):
        time.sleep(rng.uniform(0.05, 0.8))
        replace(args.how, args.cairn, args.mount)
        if any(process.exitcode for process in running):
            break
    stop.set()
    probe_stop.set()
    for process in running:
        process.join(HANGS)
    failed = [f"{process.name} ({'hangs' if process.is_alive() else 'failed'})" for process in running if process.exitcode != 0]
    require(not failed, ", ".join(failed))
    if args.idle:
        probe.join()
        print(f"the longest pair of calls took {max(pauses):.3f} s")
    shutil.rmtree(args.other / name)
    print(f"all is well after {args.count} times `{args.how}`")


if __name__ == "__main__":
    try:
        main()
    except Violation as violation:
        sys.exit(f"wrong: {violation}")
