"""S3 clients, commands and mounts use the same files."""

import os
import re
import stat
from http.client import IncompleteRead

import pytest
from harness import until
from harness.wire import Request

from sdk import MIB, at_once, connect, etag_of, refused


@pytest.fixture
def bucket(cluster, bucket):
    """Repeats requests, as SDKs do: a get is told to slow down while the version of its file changes."""
    return bucket.through(connect(cluster.url, cluster.key, retries={"total_max_attempts": 8}))


def test_a_file_of_a_command_is_an_object_whose_etag_is_no_md5(cluster, bucket):
    cluster.run("put", "-", f"{bucket.path}/a.html", data=b"one")
    head = bucket.head("a.html")
    assert re.fullmatch(r'"[0-9a-f]{32}-0"', head["ETag"]) and head["ContentType"].startswith("text/html")
    assert bucket.list_objects_v2()["Contents"][0]["ETag"] == head["ETag"]
    assert bucket.get("a.html") == b"one"
    cluster.run("put", "-", f"{bucket.path}/a.html", data=b"two")
    with refused(412):
        bucket.put("a.html", b"three", IfMatch=head["ETag"])
    bucket.copy("a.html", "copy")
    bucket.put("a.html", b"three", IfMatch=bucket.head("a.html")["ETag"])
    assert cluster.run("cat", f"{bucket.path}/copy", f"{bucket.path}/a.html") == b"twothree"


def test_a_change_on_a_mount_changes_the_etag_even_with_the_old_time(bucket, mounted):
    etags = [bucket.put("a", b"000")]
    times = (mounted / "a").stat()
    for data in (b"111", b"222"):
        with (mounted / "a").open("r+b") as file:
            file.write(data)
        os.utime(mounted / "a", ns=(times.st_atime_ns, times.st_mtime_ns))
        assert bucket.get("a") == data
        until("another ETag", lambda: bucket.head("a")["ETag"] not in etags)
        etags.append(bucket.head("a")["ETag"])


def test_a_closed_file_is_listed_with_its_length_and_meets_its_own_etag(bucket, mounted):
    for key in (f"{n:02}" for n in range(20)):
        (mounted / "new").write_bytes(b"x" * 100)
        (mounted / "new").rename(mounted / key)
        [listed] = bucket.list_objects_v2(Prefix=key)["Contents"]
        assert (listed["Size"], listed["ETag"]) == (100, bucket.head(key)["ETag"])
        bucket.put(key, b"", IfMatch=listed["ETag"])


def test_a_copy_of_an_object_that_is_being_overwritten_has_nothing_of_the_old_data(bucket, mounted):
    etag = bucket.put("a", bytes(4 * MIB), Metadata={"of": "zeros"})
    with (mounted / "a").open("r+b", buffering=0) as file:
        file.write(b"x" * (2 * MIB))
        until("new data", lambda: bucket.get_object(Key="a", Range="bytes=0-0")["Body"].read() == b"x")
        bucket.copy("a", "copy")
    head = bucket.head("copy")
    assert head["ETag"] != etag and not head["Metadata"] and len(bucket.get("copy")) == 4 * MIB


def test_a_header_that_is_patched_at_once_changes_the_etag(bucket, mounted):
    for key in map(str, range(10)):
        with (mounted / key).open("wb", buffering=0) as file:
            file.write(b"0000 body")
            os.pwrite(file.fileno(), b"HEAD", 0)
            until("data", lambda key=key: bucket.get(key))
            before = bucket.get_object(Key=key)
            old = before["Body"].read()
        assert bucket.get(key) == b"HEAD body"
        assert old == b"HEAD body" or bucket.head(key)["ETag"] != before["ETag"]


def test_metadata_goes_with_its_data_also_if_the_file_was_open_or_only_grows(bucket, mounted):
    (mounted / "open").write_bytes(b"old")
    with (mounted / "open").open("rb"):
        os.setxattr(mounted / "open", "user.s3.meta.of", b"old")
        with (mounted / "open").open("r+b") as file:
            file.write(b"new")
    bucket.put("grown", b"old", Metadata={"of": "old"})
    os.utime(mounted / "grown")
    with (mounted / "grown").open("r+b") as file:
        os.posix_fallocate(file.fileno(), 0, 100)
    assert [bucket.head(key)["Metadata"] for key in ("open", "grown")] == [{}, {}]


def test_chmod_keeps_the_etag(bucket, mounted):
    etag = bucket.put("a", b"x")
    (mounted / "a").chmod(0)
    assert bucket.get("a") == b"x"
    bucket.put("a", b"y", IfMatch=etag)


def test_a_mount_sees_puts_and_deletes_at_once(bucket, mounted):
    for turn in range(5):
        # The mount remembers that the name is missing.
        assert not (mounted / "a/b").exists() and os.listdir(mounted) == []
        for data in (b"first", b"second %d" % turn):
            bucket.put("a/b", data)
            assert (mounted / "a/b").read_bytes() == data
            assert os.listdir(mounted) == ["a"]
        bucket.delete("a/b")


def test_objects_belong_to_the_owner_of_their_directory(bucket, mounted):
    owner = (1234, 5678) if os.geteuid() == 0 else (os.getuid(), os.getgid())
    (mounted / "home").mkdir()
    os.chown(mounted / "home", *owner)
    bucket.put("home/a/b", b"x", Metadata={"colour": "red"})
    for path, mode in (("home/a", 0o755), ("home/a/b", 0o644)):
        found = (mounted / path).stat()
        assert (found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode)) == (*owner, mode)
    names = [name for name in os.listxattr(mounted / "home/a/b") if name.startswith("user.s3.")]
    assert b"red" in [os.getxattr(mounted / "home/a/b", name) for name in names]


def test_a_directory_of_a_mount_is_a_key_while_it_is_empty(bucket, mounted):
    (mounted / "a").mkdir()
    assert bucket.listing() == ["a/"] and bucket.head("a/")["ContentLength"] == 0
    (mounted / "a/b").write_bytes(b"x")
    assert bucket.listing() == ["a/b"]
    with refused(404):
        bucket.head("a/")
    bucket.delete("a/b")
    assert bucket.listing() == ["a/"]


def test_what_cannot_be_an_object_is_hidden(bucket, mounted):
    (mounted / "file").write_bytes(b"x")
    (mounted / "link").symlink_to("file")
    os.mkfifo(mounted / "pipe")
    for name in (os.fsdecode(b"\xff"), "a\nb"):
        (mounted / name).touch()
    assert bucket.listing() == ["file"]
    for key in ("link", "pipe"):
        with refused(404, "NoSuchKey"):
            bucket.get(key)


def test_requests_see_what_a_mount_with_write_behind_has_closed(cluster, bucket, fuse):
    directory = cluster.mount("--write-behind").point / bucket.name
    keys = [f"{name}/{n:02}" for name in ("listed", "read") for n in range(20)]
    for key in keys:
        (directory / key).parent.mkdir(exist_ok=True)
        (directory / key).write_text(key)
    assert bucket.get("read/19") == b"read/19"
    assert bucket.listing() == keys


def test_each_read_is_one_whole_version_while_both_sides_replace_a_file(bucket, mounted):
    def version(n):
        return bytes([n]) * (200_000 + n)

    def by_mount():
        for n in range(0, 30, 2):
            (mounted / "new").write_bytes(version(n))
            (mounted / "new").rename(mounted / "a")

    def by_s3():
        for n in range(1, 30, 2):
            bucket.put("a", version(n))

    def read(how):
        for _ in range(30):
            data = how()
            assert etag_of(data) == etag_of(version(data[0]))

    bucket.put("a", version(99))
    at_once(by_mount, by_s3, lambda: read((mounted / "a").read_bytes), lambda: read(lambda: bucket.get("a")))


@pytest.mark.parametrize("name", ["a", "renamed"])
def test_a_get_is_cut_off_if_a_mount_overwrites_the_file_in_place(cluster, bucket, mounted, name):
    # More than the buffers between a store and this process take.
    length = 48 * MIB
    with (mounted / "a").open("wb") as file:
        file.write(b"old")
        file.truncate(length)
    etag = bucket.head("a")["ETag"]
    connection = Request(cluster.url, cluster.key, "GET", f"{bucket.path}/a").begin(0)
    answer = connection.getresponse()
    assert answer.read(3) == b"old"
    with (mounted / "a").open("r+b") as file:
        file.write(b"new")
    until("another ETag", lambda: bucket.head("a")["ETag"] != etag)
    (mounted / "a").rename(mounted / name)
    with pytest.raises((IncompleteRead, ConnectionError)):
        answer.read()
    connection.close()
