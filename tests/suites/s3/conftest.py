"""One cluster with two gateways for all tests, and a bucket for each."""

import itertools
import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from harness import Cluster, Gateway

from programs import Shell, isolate
from sdk import Bucket, connect, setting

SEED = setting("SEED", random.randrange(1 << 32))
NUMBERS = itertools.count()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    terminalreporter.write_line(f"SEED={SEED}")


@pytest.fixture(scope="session", autouse=True)
def home(tmp_path_factory: pytest.TempPathFactory) -> None:
    isolate(tmp_path_factory.mktemp("home"))


def running(home: Path, *options: str) -> Iterator[Cluster]:
    cluster = Cluster(home)
    try:
        cluster.start(*options)
        yield cluster
    finally:
        cluster.stop()
    assert not cluster.panics()


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    # With long timeouts, a busy machine does not look like a failure of servers.
    yield from running(tmp_path_factory.mktemp("cluster"), "--masters", "1", "--time-scale", "4")


@pytest.fixture
def own_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """For a test that kills servers."""
    yield from running(tmp_path_factory.mktemp("cluster"), "--masters", "3")


@pytest.fixture(scope="session")
def s3(cluster: Cluster) -> Any:
    return connect(cluster.url, cluster.key, signature_version="s3v4")


@pytest.fixture(scope="session")
def second_gateway(cluster: Cluster) -> Gateway:
    return cluster.start_gateway("--domain", "s3.test")


@pytest.fixture(scope="session")
def second_s3(cluster: Cluster, second_gateway: Gateway) -> Any:
    return connect(second_gateway.url, cluster.key)


@pytest.fixture
def bucket(s3: Any) -> Bucket:
    bucket = Bucket(s3, f"bucket-{next(NUMBERS)}")
    bucket.create_bucket()
    return bucket


@pytest.fixture
def twin(bucket: Bucket, second_s3: Any) -> Bucket:
    """The same bucket through the second gateway."""
    return bucket.through(second_s3)


@pytest.fixture(scope="session")
def fuse() -> None:
    if not os.access("/dev/fuse", os.W_OK):
        pytest.skip("needs /dev/fuse")


@pytest.fixture(scope="session")
def mount(cluster: Cluster, fuse: None) -> Path:
    return cluster.mount().point


@pytest.fixture
def mounted(mount: Path, bucket: Bucket) -> Path:
    """The bucket on a mount."""
    return mount / bucket.name


@pytest.fixture
def shell(tmp_path: Path, cluster: Cluster, bucket: Bucket) -> Shell:
    return Shell(tmp_path, cluster.url, cluster.key, bucket.name)


@pytest.fixture
def rng() -> random.Random:
    return random.Random(SEED)
