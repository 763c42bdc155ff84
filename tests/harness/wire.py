"""Requests that an SDK would not send: any header, time and form of body, signed by version 4."""

import hashlib
import hmac
import http.client
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from urllib.parse import quote, urlsplit
from xml.etree import ElementTree

from .gateway import Key
from .waiting import PATIENCE

UNSIGNED = "UNSIGNED-PAYLOAD"


@dataclass(frozen=True)
class Answer:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def refusal(self) -> tuple[int, str | None]:
        """The status and the code of an error."""
        return self.status, ElementTree.fromstring(self.body).findtext("Code") if self.body else None


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def begin(method: str, url: str, headers: dict[str, str]) -> http.client.HTTPConnection:
    """Sends the head of a request, and the path exactly as it is."""
    parts = urlsplit(url)
    assert parts.hostname == "127.0.0.1", url
    connection = http.client.HTTPConnection(parts.netloc, timeout=PATIENCE)
    target = parts.path + (f"?{parts.query}" if parts.query else "")
    connection.putrequest(method, target, skip_host="host" in headers, skip_accept_encoding=True)
    for name, value in headers.items():
        connection.putheader(name, value)
    connection.endheaders()
    return connection


def finish(connection: http.client.HTTPConnection, body: bytes = b"") -> Answer:
    try:
        connection.send(body)
        answer = connection.getresponse()
        return Answer(answer.status, answer.headers, answer.read())
    finally:
        connection.close()


def fetch(method: str, url: str, body: bytes = b"", headers: dict[str, str] | None = None) -> Answer:
    """Sends a request without signing it."""
    return finish(begin(method, url, {"content-length": str(len(body)), **(headers or {})}), body)


class Request:
    """A signed request. Headers that are added to `headers` afterwards are not signed."""

    def __init__(
        self,
        url: str,
        key: Key,
        method: str,
        path: str,
        headers: dict[str, str] | None = None,
        query: dict[str, str] | None = None,
        payload: str = UNSIGNED,
        clock: timedelta = timedelta(),
    ) -> None:
        self.method, self.key = method, key
        self.time = (datetime.now(UTC) + clock).strftime("%Y%m%dT%H%M%SZ")
        self.scope = f"{self.time[:8]}/anywhere/s3/aws4_request"
        own = {"host": urlsplit(url).netloc, "x-amz-date": self.time, "x-amz-content-sha256": payload}
        self.headers = dict(sorted((own | (headers or {})).items()))
        parameters = "&".join(
            f"{name}={quote(value, safe='')}" for name, value in sorted((query or {}).items())
        )
        self.url = f"{url}{quote(path)}?{parameters}"
        names = ";".join(self.headers)
        lines = "".join(f"{name}:{value}\n" for name, value in self.headers.items())
        canonical = f"{method}\n{quote(path)}\n{parameters}\n{lines}\n{names}\n{payload}"
        self.signature = self.sign("AWS4-HMAC-SHA256", sha256(canonical.encode()))
        self.headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={key.id}/{self.scope}, SignedHeaders={names}, Signature={self.signature}"
        )

    def sign(self, kind: str, *lines: str) -> str:
        secret = f"AWS4{self.key.secret}".encode()
        for text in [*self.scope.split("/"), "\n".join([kind, self.time, self.scope, *lines])]:
            secret = hmac.digest(secret, text.encode(), "sha256")
        return secret.hex()

    def chunked(self, chunks: list[bytes], trailer: str = "") -> bytes:
        """The body in the encoding `aws-chunked`, with signatures if the kind of payload has them."""
        is_signed = "HMAC" in self.headers["x-amz-content-sha256"]
        body, previous = b"", self.signature
        for chunk in [*chunks, b""]:
            previous = self.sign("AWS4-HMAC-SHA256-PAYLOAD", previous, sha256(b""), sha256(chunk))
            extension = f";chunk-signature={previous}" if is_signed else ""
            body += f"{len(chunk):x}{extension}\r\n".encode() + (chunk + b"\r\n" if chunk else b"")
        if trailer:
            body += f"{trailer}\r\n".encode()
        if trailer and is_signed:
            signature = self.sign("AWS4-HMAC-SHA256-TRAILER", previous, sha256(f"{trailer}\n".encode()))
            body += f"x-amz-trailer-signature:{signature}\r\n".encode()
        return body + b"\r\n"

    def begin(self, length: int) -> http.client.HTTPConnection:
        return begin(self.method, self.url, {"content-length": str(length), **self.headers})

    def send(self, body: bytes = b"") -> Answer:
        return finish(self.begin(len(body)), body)
