#!/usr/bin/env python3
"""Checks which changes are left after a crash. Random programs change files in DIRECTORY until a command kills
the mount, or servers behind it. Afterwards the names must be those after the first k calls, for one k: not before
the last fsync that returned, and at most LIMIT seconds before the kill. Each file that was closed by then must have
the bytes and the mode of that moment or of a later one.

usage: run.py DIRECTORY --kill 'COMMAND' [--remount 'COMMAND'] [--limit SECONDS] [--seed N] [--seconds N]
       run.py DIRECTORY --pid PID --remount 'COMMAND'
       run.py DIRECTORY --self-test

Without --remount, the mount must survive the kill: then no call may fail, and no change may be missing.

To compare with ext4, use --names-only, and `xfs_io -x -c shutdown` as the command that kills.
"""

import argparse
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable

from calls import Call, Piece, Program
from check import verdict

# Seconds for which programs go on after the kill, if none of their calls fails.
AFTER = 1.0
# Seconds after which a call that has not returned is an error.
HANGS = 120.0


def write_log(programs: list[Program]) -> str:
    with tempfile.NamedTemporaryFile("w", prefix="prefix.", suffix=".log", delete=False) as log:
        for program in programs:
            for number, call in enumerate(program.calls, 1):
                log.write(f"{os.path.basename(program.directory)} {number} {call.begun:.6f} {call.returned:.6f} {call}\n")
    return log.name


def prepared(command: str) -> Callable[[], None]:
    """Starts a shell that runs the command later. A process that is forked while files are open would close them,
    which the mount notices, and would wait for a mount that hangs."""
    shell = subprocess.Popen(["sh", "-c", 'read -r go && eval "$1"', "sh", command], stdin=subprocess.PIPE)

    def run() -> None:
        shell.communicate(b"go\n")
        if shell.returncode:
            raise subprocess.CalledProcessError(shell.returncode, command)

    return run


def run_and_kill(
    programs: list[Program], seconds: float, kill: Callable[[], None], remount: Callable[[], None] | None
) -> str | None:
    """Runs the programs, kills what is to be killed, and mounts again. Returns what went wrong with that."""
    over = threading.Event()
    threads = [threading.Thread(target=program.run, args=[over.is_set], daemon=True) for program in programs]
    for thread in threads:
        thread.start()
    end = time.monotonic() + seconds
    while time.monotonic() < end and all(thread.is_alive() for thread in threads):
        time.sleep(0.01)
    for program in programs:
        if program.failed:
            return f"{os.path.basename(program.directory)}: {program.calls[-1]}: {program.failed}"
    kill()
    end = time.monotonic() + AFTER
    while time.monotonic() < end and any(thread.is_alive() for thread in threads):
        time.sleep(0.01)
    over.set()
    if remount:
        remount()
    end = time.monotonic() + HANGS
    for program, thread in zip(programs, threads, strict=True):
        thread.join(max(0, end - time.monotonic()))
        name = os.path.basename(program.directory)
        if thread.is_alive():
            return f"{name}: {program.calls[-1]}: has not returned after {HANGS:.0f} s"
        if program.failed and not remount:
            return f"{name}: {program.calls[-1]}: {program.failed}, though the mount should survive the kill"
    return None


# --- the self-test: each case changes a local directory as a crash must or must not ---------------------------


def set_bytes(path: str, offset: int, data: bytes) -> None:
    with open(path, "r+b") as file:
        file.seek(offset)
        file.write(data)


def no_change(_: str) -> None:
    pass


CASES: list[tuple[str, Callable[[str], None], float, str]] = [
    # The name of a case, the change to a correct directory, `--limit` in seconds, and a part of the expected explanation,
    # which is empty if the checker must accept the directory.
    ("nothing is missing", no_change, 0, ""),
    ("the last call is missing", lambda d: os.rmdir(f"{d}/second"), 60, ""),
    ("the last call is missing, but was durable", lambda d: os.rmdir(f"{d}/second"), 0, "second is missing"),
    ("a rename is missing", lambda d: os.rename(f"{d}/new", f"{d}/old"), 60, "old is there"),
    ("the last but one call is missing", lambda d: os.rmdir(f"{d}/first"), 60, "first is missing"),
    ("a file is torn", lambda d: os.truncate(f"{d}/new", 5000), 60, "new has 5000 bytes that it never had"),
    ("a file has a hole", lambda d: set_bytes(f"{d}/new", 4096, bytes(100)), 60, "new has 9000 bytes that it never had"),
    ("a file is empty", lambda d: os.truncate(f"{d}/new", 0), 60, "new has the 0 bytes of an earlier moment"),
    ("a mode is missing", lambda d: os.chmod(f"{d}/new", 0o644), 60, "new has mode 644"),
    ("what fsync promised is missing", lambda d: os.rmdir(f"{d}/synced"), 60, "synced is missing"),
    ("a change of another program is missing", lambda d: os.rmdir(f"{d}/../other/before"), 60, "not for all of them"),
]


def self_test(directory: str, seed: str) -> int:
    failures = 0
    for what, change, limit, wanted in CASES:
        top = tempfile.mkdtemp(prefix="prefix.", dir=directory)
        program, other = Program(f"{top}/program", seed), Program(f"{top}/other", seed)
        program.run(lambda program=program: len(program.calls) >= 3000)  # type: ignore[misc]
        if "fsync" in what:
            program.make(Call("mkdir", "synced", mode=0o755))
            program.make(Call("fsync-directory"))
        other.make(Call("mkdir", "before", mode=0o755))
        file = len(program.calls)
        program.make(Call("create", "old", mode=0o644))
        program.make(Call("write", file=file, piece=Piece(0, 7, 9000)))
        program.make(Call("close", file=file))
        program.make(Call("chmod", "old", file=file, mode=0o600))
        program.make(Call("rename", "old", "new", file=file))
        program.make(Call("mkdir", "first", mode=0o755))
        program.make(Call("mkdir", "second", mode=0o755))
        program.failed = OSError("killed")
        change(program.directory)
        fits, reason = verdict([program, other], limit, False)
        is_right = fits if not wanted else not fits and wanted in reason
        print(f"{'ok' if is_right else 'WRONG'}: {what}: {reason}")
        failures += not is_right
        shutil.rmtree(top)
    return 1 if failures else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", metavar="DIRECTORY")
    killed = parser.add_mutually_exclusive_group(required=True)
    killed.add_argument("--kill", metavar="COMMAND", help="kills the mount, servers, or both")
    killed.add_argument("--pid", type=int, help="process of the mount, which gets SIGKILL")
    killed.add_argument("--self-test", action="store_true", help="shows that the check finds mistakes, on a local directory")
    parser.add_argument("--remount", metavar="COMMAND", help="makes DIRECTORY usable again")
    parser.add_argument(
        "--limit", type=float, default=1.0, metavar="SECONDS", help="age of the oldest lost change; 0: none may be lost"
    )
    parser.add_argument("--names-only", action="store_true", help="for file systems such as ext4, which promise no whole files")
    parser.add_argument("--programs", type=int, default=3, help="how many run at the same time")
    parser.add_argument("--seconds", type=float, default=5.0, help="time until the kill")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30))
    args = parser.parse_args()
    os.umask(0)
    if args.self_test:
        return self_test(args.directory, str(args.seed))

    kill = prepared(args.kill) if args.kill else lambda: os.kill(args.pid, signal.SIGKILL)
    remount = prepared(args.remount) if args.remount else None
    top = tempfile.mkdtemp(prefix="prefix.", dir=args.directory)
    programs = [Program(f"{top}/{n}", f"{args.seed} {n}") for n in range(args.programs)]
    for path in (top, args.directory):
        handle = os.open(path, os.O_RDONLY)
        os.fsync(handle)
        os.close(handle)
    reason = run_and_kill(programs, args.seconds, kill, remount)
    if not reason:
        fits, reason = verdict(programs, args.limit, args.names_only)
        if fits:
            print(f"seed {args.seed}: {reason}")
            shutil.rmtree(top)
            return 0
    print(f"seed {args.seed}: {reason}\nall calls, with the times at which they began and returned: {write_log(programs)}")
    return 1


if __name__ == "__main__":
    # Threads with calls that hang must not keep the process.
    status = main()
    sys.stdout.flush()
    os._exit(status)
