"""Puts, gets and copies, with their conditions, ranges and metadata."""

import socket
from contextlib import suppress
from datetime import timedelta
from functools import partial

import pytest
from harness.wire import Request

from sdk import MIB, Bucket, Upload, at_once, etag_of, refused, status_of

OTHER_ETAG = etag_of(b"something else")
HEADERS = {
    "ContentType": "text/x-own; charset=utf-8",
    "CacheControl": "max-age=5",
    "ContentDisposition": 'attachment; filename="a b.txt"',
    "ContentEncoding": "gzip",
    "ContentLanguage": "de",
    "Metadata": {"mtime": "1.5", "two-words": "a  <b> & c"},
}


@pytest.mark.parametrize("length", [0, 1, 4096, 3 * MIB + 1])
def test_an_object_is_at_once_on_every_gateway_with_its_md5(bucket, twin, rng, length):
    data = rng.randbytes(length)
    assert bucket.put("a", data) == etag_of(data)
    assert twin.get("a") == data
    head, listed = twin.head("a"), twin.list_objects_v2()["Contents"][0]
    assert (
        (head["ETag"], head["ContentLength"]) == (listed["ETag"], listed["Size"]) == (etag_of(data), length)
    )
    assert head["LastModified"] == listed["LastModified"].replace(microsecond=0)


def test_a_reader_keeps_an_object_that_is_replaced_and_deleted(bucket, twin, rng):
    # More than the buffers between a store and this process take.
    old = rng.randbytes(32 * MIB)
    bucket.put("a", old)
    body = bucket.get_object(Key="a")["Body"]
    # A range has no checksum that would show that it is unchanged.
    rest = bucket.get_object(Key="a", Range="bytes=1000-")["Body"]
    first = body.read(1000)
    twin.put("a", b"new")
    assert bucket.get("a") == b"new"
    twin.delete("a")
    assert etag_of(first + body.read()) == etag_of(first + rest.read()) == etag_of(old)


def test_a_put_that_is_cut_off_changes_nothing(cluster, bucket):
    bucket.put("a", b"old")
    connection = Request(cluster.url, cluster.key, "PUT", f"{bucket.path}/a").begin(2 * MIB)
    connection.send(bytes(MIB))
    assert bucket.get("a") == b"old"
    connection.sock.shutdown(socket.SHUT_WR)
    with suppress(ConnectionError):
        assert not connection.sock.recv(100).startswith(b"HTTP/1.1 2")
    connection.close()
    assert bucket.get("a") == b"old"


def test_ranges(bucket, rng):
    data = rng.randbytes(MIB + 10)
    size = len(data)
    bucket.put("a", data)
    for text, start, end in [
        ("0-0", 0, 1),
        ("5-300000", 5, 300001),
        (f"{MIB}-", MIB, size),
        ("-7", size - 7, size),
        (f"-{2 * size}", 0, size),
        (f"{size - 1}-{2 * size}", size - 1, size),
    ]:
        answer = bucket.get_object(Key="a", Range=f"bytes={text}")
        assert answer["ResponseMetadata"]["HTTPStatusCode"] == 206
        assert answer["ContentRange"] == f"bytes {start}-{end - 1}/{size}"
        assert answer["Body"].read() == data[start:end]
    with refused(416, "InvalidRange"):
        bucket.get("a", Range=f"bytes={size}-")


@pytest.mark.parametrize("method", ["get", "head"])
def test_conditions_of_reads(bucket, method):
    etag = bucket.put("a", b"x")
    time = bucket.head("a")["LastModified"]
    before = time - timedelta(seconds=1)
    for conditions, status in [
        ({"IfMatch": etag}, 200),
        ({"IfMatch": OTHER_ETAG}, 412),
        ({"IfNoneMatch": etag}, 304),
        ({"IfNoneMatch": OTHER_ETAG}, 200),
        ({"IfModifiedSince": before}, 200),
        ({"IfModifiedSince": time}, 304),
        ({"IfUnmodifiedSince": time}, 200),
        ({"IfUnmodifiedSince": before}, 412),
        ({"IfMatch": etag, "IfUnmodifiedSince": before}, 200),
        ({"IfNoneMatch": OTHER_ETAG, "IfModifiedSince": time}, 200),
    ]:
        assert status_of(partial(getattr(bucket, method), "a", **conditions)) == status, conditions


@pytest.mark.parametrize("way", ["put", "copy", "complete"])
def test_conditions_of_writes(bucket, way):
    def write(data, **condition):
        if way == "put":
            bucket.put("a", data, **condition)
        elif way == "copy":
            bucket.put("source", data)
            bucket.copy("source", "a", **condition)
        else:
            upload = Upload(bucket, "a")
            upload.complete([upload.part(1, data)], **condition)

    with refused(404, "NoSuchKey"):
        write(b"0", IfMatch=OTHER_ETAG)
    write(b"1", IfNoneMatch="*")
    for condition in ({"IfNoneMatch": "*"}, {"IfMatch": OTHER_ETAG}):
        with refused(412, "PreconditionFailed"):
            write(b"2", **condition)
    assert bucket.get("a") == b"1"
    write(b"3", IfMatch=bucket.head("a")["ETag"])
    assert bucket.get("a") == b"3"


def test_condition_of_a_delete(bucket):
    etag = bucket.put("a", b"x")
    with refused(412, "PreconditionFailed"):
        bucket.delete("a", IfMatch=OTHER_ETAG)
    assert bucket.listing() == ["a"]
    bucket.delete("a", IfMatch=etag)
    assert bucket.listing() == []


def test_one_of_many_puts_with_the_same_condition_wins(bucket, twin):
    condition = {"IfNoneMatch": "*"}
    for turn in range(4):
        bodies = [f"{turn} {n}".encode() for n in range(6)]
        puts = [partial((bucket, twin)[n % 2].put, "a", body, **condition) for n, body in enumerate(bodies)]
        statuses = at_once(*(partial(status_of, put) for put in puts))
        assert sorted(statuses) == [200] + [412] * 5
        assert bucket.get("a") == bodies[statuses.index(200)]
        condition = {"IfMatch": bucket.head("a")["ETag"]}


def test_a_repeated_conditional_put_does_not_fail_on_its_own_success(cluster, second_gateway, bucket):
    def put(url, call):
        headers = {
            "if-none-match": "*",
            "amz-sdk-invocation-id": f"00000000-0000-4000-8000-00000000000{call}",
        }
        return Request(url, cluster.key, "PUT", f"{bucket.path}/a", headers).send(b"x")

    first, again = put(cluster.url, 1), put(second_gateway.url, 1)
    assert (first.status, again.status, again.headers["etag"]) == (200, 200, etag_of(b"x"))
    assert put(cluster.url, 2).status == 412


def test_metadata_come_back_and_go_with_their_object(bucket):
    bucket.put("a", b"x", **HEADERS)
    for answer in (bucket.head("a"), bucket.get_object(Key="a")):
        assert {name: answer[name] for name in HEADERS} == HEADERS
    bucket.put("a", b"y")
    assert bucket.head("a")["Metadata"] == {} and "CacheControl" not in bucket.head("a")
    bucket.put("a", b"x", Metadata={"long": "x" * 7000})
    with refused(400, "MetadataTooLarge"):
        bucket.put("a", b"x", Metadata={"long": "x" * 8200})


def test_copies_keep_or_replace_metadata(s3, bucket, rng):
    data = rng.randbytes(2 * MIB)
    etag = bucket.put("a", data, **HEADERS)
    other = Bucket(s3, f"{bucket.name}-other")
    other.create_bucket()
    assert other.copy_object(Key="b/c", CopySource=f"{bucket.name}/a")["CopyObjectResult"]["ETag"] == etag
    bucket.copy("a", "d", MetadataDirective="REPLACE", Metadata={"new": "1"})
    bucket.delete("a")
    assert other.get("b/c") == bucket.get("d") == data
    assert {name: other.head("b/c")[name] for name in HEADERS} == HEADERS
    assert bucket.head("d")["Metadata"] == {"new": "1"}
    with refused(404, "NoSuchKey"):
        bucket.copy("a", "e")
    with refused(412, "PreconditionFailed"):
        bucket.copy("d", "e", CopySourceIfMatch=OTHER_ETAG)


def test_a_copy_onto_itself_changes_only_metadata(cluster, bucket):
    etag = bucket.put("a", b"data", Metadata={"old": "1"})
    file = cluster.json("stat", f"{bucket.path}/a")[0]["id"]
    bucket.copy("a", "a", MetadataDirective="REPLACE", Metadata={"new": "2"})
    head = bucket.head("a")
    assert (head["Metadata"], head["ETag"], bucket.get("a")) == ({"new": "2"}, etag, b"data")
    assert cluster.json("stat", f"{bucket.path}/a")[0]["id"] == file


def test_features_that_cairn_lacks_were_never_set_and_cannot_be(bucket):
    bucket.put("a", b"x", ACL="private", StorageClass="STANDARD")
    assert "Status" not in bucket.get_bucket_versioning()
    assert bucket.get_object_tagging(Key="a")["TagSet"] == []
    assert [grant["Permission"] for grant in bucket.get_object_acl(Key="a")["Grants"]] == ["FULL_CONTROL"]
    for question in (
        "bucket_lifecycle_configuration",
        "object_lock_configuration",
        "bucket_policy",
        "bucket_cors",
    ):
        with refused(404):
            getattr(bucket, f"get_{question}")()
    with refused(501, "NotImplemented", saying="cairn snapshot"):
        bucket.put_bucket_versioning(VersioningConfiguration={"Status": "Enabled"})
    for wish in (
        {"ACL": "public-read"},
        {"ServerSideEncryption": "AES256"},
        {"ObjectLockLegalHoldStatus": "ON"},
    ):
        with refused(501, "NotImplemented"):
            bucket.put("a", b"y", **wish)
    with refused(501, "NotImplemented"):
        bucket.put_bucket_tagging(Tagging={"TagSet": [{"Key": "k", "Value": "v"}]})
    assert bucket.get("a") == b"x"


def test_a_quota_refuses_objects_and_parts(cluster, bucket):
    cluster.run("admin", "quota", bucket.path, "--bytes", "100KiB")
    bucket.put("fits", bytes(60_000))
    with refused(403, saying=bucket.name):
        bucket.put("more", bytes(60_000))
    with refused(403):
        bucket.copy("fits", "more")
    upload = Upload(bucket, "more")
    with refused(403):
        upload.part(1, bytes(60_000))
    assert bucket.listing() == ["fits"]
    bucket.put("fits", bytes(70_000))
    bucket.delete("fits")
    bucket.put("more", bytes(60_000))


def test_a_quota_counts_an_upload_as_the_object_that_it_becomes(cluster, bucket):
    cluster.run("admin", "quota", bucket.path, "--bytes", "16MiB", "--entries", "2")
    bucket.put("k", bytes(14 * MIB))
    with refused(403, "QuotaExceeded", saying="no room for this data"):
        bucket.put("other", bytes(3 * MIB))
    upload = Upload(bucket, "k")
    # The first part is sent three times, each time with other bytes.
    first = [upload.part(1, bytes([attempt]) * (5 * MIB)) for attempt in range(3)]
    upload.complete([first[-1], upload.part(2, bytes(5 * MIB))])
    assert bucket.get("k") == bytes([2]) * (5 * MIB) + bytes(5 * MIB)
