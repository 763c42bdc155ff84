"""A cluster of `$CAIRN` for all tests, and a directory in it for each."""

import os
import subprocess
import uuid
from pathlib import Path

import fsspec
import pytest

CAIRN = os.path.abspath(os.environ.get("CAIRN") or Path(__file__).parents[3] / "target/debug/cairn")


def run_cairn(*args, cwd=None):
    done = subprocess.run([CAIRN, *args], cwd=cwd, capture_output=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


@pytest.fixture(scope="session")
def cairn():
    return run_cairn


@pytest.fixture(scope="session", autouse=True)
def cluster(tmp_path_factory):
    home = tmp_path_factory.mktemp("cluster")
    directory = home / "cairn-data"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CONFIG_HOME", str(home / "config"))
        patch.setenv("CAIRN_CLUSTER", str(directory))
        run_cairn("up", "--detach", "--dir", directory, "--masters", "1", "--chunkservers", "3")
        yield directory
        run_cairn("down", "--dir", directory)


@pytest.fixture
def fs():
    return fsspec.filesystem("cairn")


@pytest.fixture
def top(fs):
    path = f"/{uuid.uuid4().hex}"
    fs.mkdir(path)
    return path
