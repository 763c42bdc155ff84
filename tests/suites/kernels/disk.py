"""A disk with a volatile write cache, which QEMU uses through NBD, the protocol for network block devices.

A power cut takes back each write since the last flush. The disk does not tear or reorder writes.
"""

import os
import socket
import struct
import subprocess
import threading
from io import BufferedReader

SIZE_BYTES = 16 << 30

# Numbers of the protocol.
GREETING = b"NBDMAGIC" + b"IHAVEOPT" + struct.pack(">H", 0b11)
OPTION_EXPORT_NAME = 1
OPTION_REPLY = 0x3E889045565A9
UNSUPPORTED = 1 << 31 | 1
TAKES_FLUSHES = 0b101
REPLY = 0x67446698
READ, WRITE, DISCONNECT, FLUSH = range(4)


def take(requests: BufferedReader, length: int) -> bytes:
    data = requests.read(length)
    if len(data) < length:
        raise ConnectionResetError
    return data


class Disk:
    """It begins with an empty ext4. Its contents are in memory, so that a busy disk of the host cannot stall the guest."""

    def __init__(self) -> None:
        self._blocks = os.memfd_create("disk")
        os.ftruncate(self._blocks, SIZE_BYTES)
        command = ["/sbin/mkfs.ext4", "-q", "-J", "size=16", "-E", "lazy_itable_init=1", f"/dev/fd/{self._blocks}"]
        subprocess.run(command, check=True, pass_fds=[self._blocks])
        # The offset of each write that is only in the cache, and what was there before it.
        self._replaced: list[tuple[int, bytes]] = []
        self._flushes_left: int | None = None
        self._ignores_flushes = False
        self.is_stalled = threading.Event()

    def stall_after(self, flushes: int) -> None:
        """Completes only so many more flushes. Reads and writes go on, so a server that needs no flush goes on confirming."""
        self._flushes_left = flushes

    def ignore_flushes(self) -> None:
        """Confirms flushes without carrying them out, until the power is cut."""
        self._ignores_flushes = True

    def cut_power(self) -> None:
        """Call this after `serve` has returned."""
        while self._replaced:
            offset, before = self._replaced.pop()
            os.pwrite(self._blocks, before, offset)
        self._flushes_left, self._ignores_flushes = None, False
        self.is_stalled.clear()

    def serve(self, connection: socket.socket) -> None:
        """Answers QEMU until that has ended."""
        with connection, connection.makefile("rb") as requests:
            try:
                self._negotiate(connection, requests)
                while self._answer(connection, requests):
                    pass
            except ConnectionError:
                # QEMU was killed, which is how the power is cut.
                return

    def _negotiate(self, connection: socket.socket, requests: BufferedReader) -> None:
        """Refuses all options until QEMU falls back to the oldest one."""
        connection.sendall(GREETING)
        take(requests, 4)
        while True:
            option, length = struct.unpack(">8xII", take(requests, 16))
            take(requests, length)
            if option == OPTION_EXPORT_NAME:
                connection.sendall(struct.pack(">QH", SIZE_BYTES, TAKES_FLUSHES))
                return
            connection.sendall(struct.pack(">QIII", OPTION_REPLY, option, UNSUPPORTED, 0))

    def _answer(self, connection: socket.socket, requests: BufferedReader) -> bool:
        """Carries out one request. Returns whether more can follow."""
        kind, cookie, offset, length = struct.unpack(">6xHQQI", take(requests, 28))
        reply = struct.pack(">IIQ", REPLY, 0, cookie)
        if kind == READ:
            connection.sendall(reply + os.pread(self._blocks, length, offset))
        elif kind == WRITE:
            data = take(requests, length)
            self._replaced.append((offset, os.pread(self._blocks, length, offset)))
            os.pwrite(self._blocks, data, offset)
            connection.sendall(reply)
        elif kind == FLUSH and self._flush():
            connection.sendall(reply)
        return bool(kind != DISCONNECT)

    def _flush(self) -> bool:
        """Returns whether the flush is confirmed."""
        if self._flushes_left == 0:
            self.is_stalled.set()
            return False
        if self._flushes_left is not None:
            self._flushes_left -= 1
        if not self._ignores_flushes:
            self._replaced.clear()
        return True
