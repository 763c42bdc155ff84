"""S3 gateways and their keys."""

import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path


def read_env(file: Path) -> dict[str, str]:
    """The variables that a shell gets from this file."""
    words = shlex.split(file.read_text(), comments=True)
    return dict(word.split("=", 1) for word in words if "=" in word)


@dataclass(frozen=True)
class Key:
    """An S3 key."""

    id: str
    secret: str

    @staticmethod
    def read(file: Path) -> "Key":
        variables = read_env(file)
        return Key(variables["AWS_ACCESS_KEY_ID"], variables["AWS_SECRET_ACCESS_KEY"])


@dataclass(frozen=True)
class Gateway:
    """A running `cairn s3`."""

    url: str
    process: "subprocess.Popen[bytes]"
    log: Path

    def resident_bytes(self) -> int:
        """Its memory, without the pages of the program."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.split("RssAnon:")[1].split()[0]) * 1024
