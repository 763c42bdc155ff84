"""One cluster for all tests, with the mount and the configurations of the manual."""

import itertools
import re
from pathlib import Path

import pytest
from harness import Cluster

PAGE = Path(__file__).resolve().parents[3] / "docs/sharing.md"
NUMBERS = itertools.count()


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("cluster"))
    # With long timeouts, a busy machine does not look like a failure of servers.
    cluster.start("--masters", "1", "--time-scale", "4")
    cluster.run("mkdir", "/team")
    cluster.run("admin", "client", "add", "filer", "--path", "/team")
    yield cluster
    cluster.stop()


@pytest.fixture(scope="session")
def shared(cluster):
    """The mount that the servers share."""
    point, log = Path("/srv/team"), cluster.home / "team.log"
    point.mkdir()
    cluster.run("--cluster", "filer.toml", "mount", "--detach", "--allow-other", "--nfs", "--log", log, point)
    return point


@pytest.fixture(scope="session")
def whole(cluster):
    """The whole cluster, on another machine."""
    return cluster.mount("--nfs").point


@pytest.fixture
def beside(whole):
    """A new directory of the share, on that other machine."""
    directory = whole / f"team/d{next(NUMBERS)}"
    directory.mkdir()
    return directory


@pytest.fixture(scope="session")
def recipe():
    """Finds the block of the manual that contains a word."""
    blocks = re.findall(r"```\w+\n(.*?)```", PAGE.read_text(), re.DOTALL)
    return lambda word: next(block for block in blocks if word in block)
