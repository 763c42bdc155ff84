"""Listings of DIRECTORY_KEYS keys in one directory, and of BUCKET_KEYS in a tree."""

import os
import time
from xml.etree import ElementTree

import pytest
from harness.wire import Request

from sdk import MIB, setting

# Of a listing with more pages, a tenth as many are read at its beginning, its middle and its end.
PAGES_MAX = 2000
GROWTH_BYTES_MAX = 16 * MIB


def names(count):
    return [f"{n * 7919 % count:x}{'-.0'[n % 3]}{n}" for n in range(count)]


def one_directory(cluster, bucket, local):
    """By `put`, since write-behind ends at 10,000 entries."""
    files = names(setting("DIRECTORY_KEYS", 100_000))
    for name in files:
        (local / name).touch()
    cluster.run("put", "-r", local, f"{bucket.path}/d")
    return [f"d/{name}" for name in files]


def tree(cluster, bucket, _local):
    """By write-behind, which is faster than `put` and `cp`."""
    top, files = cluster.mount("--write-behind").point / bucket.name, names(1000)
    # As keys, `7/` sorts after `7-/` and `7./`.
    count = setting("BUCKET_KEYS", 1_000_000) // len(files)
    directories = [f"{n // 3}{['', '-', '.'][n % 3]}" for n in range(count)]
    for directory in directories:
        (top / directory).mkdir()
        for name in files:
            os.close(os.open(f"{top}/{directory}/{name}", os.O_CREAT | os.O_WRONLY, 0o644))
    return [f"{directory}/{name}" for directory in directories for name in files]


def pages(url, key, bucket, version, size, after):
    """Without boto3, which would take most of the time."""
    query = {"max-keys": str(size)} | (
        {"marker": after} if version == 1 else {"list-type": "2", "start-after": after}
    )
    while True:
        answer = Request(url, key, "GET", bucket.path, query=query).send()
        assert answer.status == 200, answer.body
        page = ElementTree.fromstring(answer.body)
        keys = [item.text for item in page.findall("{*}Contents/{*}Key")]
        yield keys
        if page.findtext("{*}IsTruncated") != "true":
            return
        query |= (
            {"marker": keys[-1]}
            if version == 1
            else {"continuation-token": page.findtext("{*}NextContinuationToken")}
        )


@pytest.mark.parametrize("fill", [one_directory, tree])
def test_large_listings_are_complete_and_sorted(cluster, bucket, tmp_path, fuse, fill):
    began = time.monotonic()
    wanted = sorted(fill(cluster, bucket, tmp_path))
    print(f"made {len(wanted)} keys in {time.monotonic() - began:.1f} s")
    gateway = cluster.start_gateway()
    for _ in range(10):
        next(pages(gateway.url, cluster.key, bucket, 2, 1000, ""))
    first = most = gateway.resident_bytes()
    for version, size in [(2, 1000), (1, 1000), (2, 901), (1, 100), (2, 7), (1, 2), (2, 1)]:
        began, count = time.monotonic(), 0
        span = len(wanted) if len(wanted) <= size * PAGES_MAX else size * PAGES_MAX // 10
        for start in [0] if span >= len(wanted) else [0, len(wanted) // 2, len(wanted) - span]:
            at = start
            for page in pages(
                gateway.url, cluster.key, bucket, version, size, wanted[start - 1] if start else ""
            ):
                assert page and page == wanted[at : at + size], (version, size, at)
                at, count, most = at + len(page), count + len(page), max(most, gateway.resident_bytes())
                if at > start + span:
                    break
            assert at >= min(start + span, len(wanted))
        print(f"version {version}, max-keys {size}: {count} keys in {time.monotonic() - began:.1f} s")
    print(f"memory of the gateway: {first / MIB:.1f} MiB, then at most {most / MIB:.1f} MiB")
    assert most - first < GROWTH_BYTES_MAX
    assert bucket.listing(Delimiter="/") == sorted({key.split("/")[0] + "/" for key in wanted})
