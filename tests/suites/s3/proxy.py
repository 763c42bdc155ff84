"""A TCP proxy on loopback, as it would stand in front of several gateways."""

import itertools
import socket
import threading
from contextlib import suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer


def forward(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


class Proxy(ThreadingTCPServer):
    """Gives connections to the gateways of `urls` in turn, and skips those that refuse. The list may change."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, urls: list[str]) -> None:
        super().__init__(("127.0.0.1", 0), Connection)
        self.urls = urls
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.turns = itertools.count()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()

    def connect(self) -> socket.socket | None:
        urls = list(self.urls)
        first = next(self.turns) % len(urls)
        for url in urls[first:] + urls[:first]:
            with suppress(ConnectionError):
                return socket.create_connection(("127.0.0.1", int(url.rsplit(":", 1)[1])))
        return None


class Connection(BaseRequestHandler):
    server: Proxy

    def handle(self) -> None:
        if gateway := self.server.connect():
            with gateway:
                for side in (gateway, self.request):
                    side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                back = threading.Thread(target=forward, args=(gateway, self.request), daemon=True)
                back.start()
                forward(self.request, gateway)
                back.join()
