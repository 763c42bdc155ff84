"""Runs S3 programs, which know one gateway and one S3 key, and nothing of the user's configuration."""

import os
import subprocess
import sys
from pathlib import Path

from harness import Key

DOCS = Path(__file__).parents[3] / "docs"
# The programs that pip has installed.
PYPI = Path(sys.executable).parent


def isolate(home: Path) -> None:
    """Keeps this process and its children from the user's accounts, proxies and services of metadata."""
    for name in list(os.environ):
        if name.startswith(("AWS_", "MC_", "RCLONE_", "RESTIC_", "S3CMD_", "XDG_")) or name.lower().endswith(
            "_proxy"
        ):
            del os.environ[name]
    os.environ.update(HOME=str(home), BOTO_CONFIG=os.devnull, AWS_EC2_METADATA_DISABLED="true", AWS_PAGER="")


class Shell:
    """Runs lines of bash in a directory that has `docs`."""

    def __init__(self, directory: Path, url: str, key: Key, bucket: str) -> None:
        self.directory = directory
        subprocess.run(["cp", "-r", DOCS, directory], check=True)
        self.env = {
            **os.environ,
            "AWS_ENDPOINT_URL": url,
            "AWS_REGION": "us-east-1",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": key.id,
            "AWS_SECRET_ACCESS_KEY": key.secret,
            "bucket": bucket,
        }

    def define(self, name: str, *command: str | Path) -> None:
        """Lets `name` in lines stand for this command."""
        words = " ".join(f"'{word}'" for word in command)
        self.env[f"BASH_FUNC_{name}%%"] = f'() {{ {words} "$@"\n}}'

    def use_aws(self, directory: Path) -> None:
        # Older versions ignore the variable for the endpoint.
        self.define("aws", directory / "aws", "--endpoint-url", self.env["AWS_ENDPOINT_URL"])

    def __call__(self, line: str) -> str:
        """Returns all output. The line must succeed."""
        command = ["bash", "-euo", "pipefail", "-c", line]
        done = subprocess.run(
            command,
            cwd=self.directory,
            env=self.env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert done.returncode == 0, f"{line}\n{done.stdout[-4000:]}"
        return done.stdout
