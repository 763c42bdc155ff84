"""A cluster of `$CAIRN` for all tests, and a directory in it for each."""

import uuid

import fsspec
import pytest
from harness import Cluster


@pytest.fixture(scope="session")
def servers(tmp_path_factory):
    servers = Cluster(tmp_path_factory.mktemp("cluster"), "cairn-data", command_seconds_max=300)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CONFIG_HOME", str(servers.home / "config"))
        patch.setenv("CAIRN_CLUSTER", str(servers.dir))
        servers.start_servers("--masters", "1", "--chunkservers", "3")
        yield servers
        servers.stop()


@pytest.fixture(scope="session")
def cairn(servers):
    return servers.run


@pytest.fixture(scope="session", autouse=True)
def cluster(servers):
    return servers.dir


@pytest.fixture
def fs():
    return fsspec.filesystem("cairn")


@pytest.fixture
def top(fs):
    path = f"/{uuid.uuid4().hex}"
    fs.mkdir(path)
    return path
