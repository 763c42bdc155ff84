"""Boots a kernel in QEMU, and runs a program of this folder in it. The guest has no network, and needs no root or KVM."""

import os
import shlex
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from disk import Disk
from kernel import Kernel

QEMU = "qemu-system-x86_64"
# The last three save time. With random addresses, QEMU would translate the code of each process anew.
PARAMETERS = "console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests norandmaps"
# Seconds after which a guest counts as hung.
HANGS = 900
# The script of a guest prints this, and then the exit status of its program.
ENDED = "the program has ended with"


class Failure(Exception):
    """A check has failed."""


@dataclass(frozen=True)
class Host:
    """What all guests of a run share. The directory `work` contains the program `cairn`."""

    kernel: Kernel
    work: Path


class Guest:
    """A running machine. At the end of its `with` block, its power is cut."""

    def __init__(self, host: Host, disk: Disk, program: list[str]) -> None:
        if not shutil.which(QEMU):
            raise SystemExit(f"{QEMU} is missing: install the package qemu-system-x86")
        self._disk, self._console = disk, host.work / "console"
        script = host.work / "script"
        command = shlex.join([sys.executable, "-BSu", str(Path(__file__).resolve().with_name(program[0])), *program[1:]])
        mutant = os.environ.get("CAIRN_MUTANT")
        if mutant:
            command = f"CAIRN_MUTANT={shlex.quote(mutant)} {command}"
        script.write_text(
            f"export PATH={shlex.quote(str(host.work))}:/usr/sbin:/usr/bin HOME=/run TMPDIR=/run\n"
            f"cd /run/disk && {command}\n"
            f'echo "{ENDED} $?"\n'
            "exec sleep infinity\n"
        )
        ours, its = socket.socketpair()
        options = {
            "-accel": "tcg",
            # The guest's clock counts instructions, one in each nanosecond, and follows that of the host only while the guest is
            # idle. So a slow or busy host makes the run longer, but lets no lease run out.
            "-icount": "shift=0",
            # Later vector instructions are slow to emulate. Without RDRAND, the kernel spins for seconds to gather entropy.
            "-cpu": "Westmere,+rdrand",
            "-m": "1G",
            "-display": "none",
            "-kernel": host.kernel.image,
            "-initrd": host.kernel.initramfs,
            "-append": f'{PARAMETERS} SCRIPT="{script}"',
            "-virtfs": "local,path=/,mount_tag=host,readonly=on,security_model=none,multidevs=remap",
            "-blockdev": f"nbd,node-name=disk,server.type=fd,server.str={its.fileno()}",
            "-device": "virtio-blk-pci,drive=disk",
        }
        words = [QEMU, "-nodefaults", "-no-reboot", "-serial", f"file:{self._console}", "-serial", "stdio"]
        words += [str(word) for option in options.items() for word in option]
        with its:
            self._qemu = subprocess.Popen(
                words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, errors="replace", pass_fds=[its.fileno()]
            )
        self._server = threading.Thread(target=disk.serve, args=[ours])
        self._server.start()
        self._watchdog = threading.Timer(HANGS, self._qemu.kill)
        self._watchdog.start()
        self._is_switched_off = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._watchdog.cancel()
        self.switch_off()
        self._qemu.communicate()
        self._server.join()
        self._disk.cut_power()

    def switch_off(self) -> None:
        """Stops the machine at once. Any thread can call this."""
        self._is_switched_off = True
        self._qemu.kill()

    def lines(self) -> Iterator[str]:
        """What the program prints, until it has succeeded or the machine is switched off."""
        for line in self._qemu.stdout or []:
            if line == f"{ENDED} 0\n":
                return
            if ENDED in line:
                raise Failure(f"{line.strip()}\n{self._last_messages()}")
            # A power cut can leave half a line.
            if line.endswith("\n"):
                yield line[:-1]
        if not self._is_switched_off:
            raise Failure(f"the guest has crashed, or has hung for {HANGS} s\n{self._last_messages()}")

    def _last_messages(self) -> str:
        lines = self._console.read_text(errors="replace").splitlines() if self._console.exists() else []
        return "\n".join(f"kernel: {line}" for line in lines[-20:])
