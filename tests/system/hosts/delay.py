"""Passes packets between two new network devices, `near` and `far`, and delays them in both directions.

Each line of standard input sets the round trip, in milliseconds. The program ends with its input.
"""

import asyncio
import collections
import contextlib
import fcntl
import os
import struct

TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000


def make_device(name: bytes) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", name, IFF_TUN | IFF_NO_PI))
    return device


class Link:
    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.delay_s = 0.0
        self.loop.add_reader(0, self.on_input)

    def on_input(self) -> None:
        line = os.read(0, 64)
        if line:
            self.delay_s = int(line) / 2000
        else:
            self.loop.stop()

    def connect(self, source: int, target: int) -> None:
        # Timers that are due at the same time can run in any order, but packets must keep theirs.
        packets: collections.deque[bytes] = collections.deque()

        def send() -> None:
            # The write fails while the device is not up yet.
            with contextlib.suppress(OSError):
                os.write(target, packets.popleft())

        def receive() -> None:
            packets.append(os.read(source, 1 << 16))
            self.loop.call_later(self.delay_s, send)

        self.loop.add_reader(source, receive)


if __name__ == "__main__":
    link, near, far = Link(), make_device(b"near"), make_device(b"far")
    link.connect(near, far)
    link.connect(far, near)
    link.loop.run_forever()
