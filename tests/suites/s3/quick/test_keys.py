"""Buckets are directories, and keys are paths."""

from xml.etree import ElementTree

import pytest
from harness.wire import Request

from sdk import Bucket, Upload, at_once, refused

ODD_KEYS = [
    "a b",
    "a+b",
    "a%2Fb",
    "a&<b>\"'",
    "ä/日本/😀",
    "a\u0308",
    "a?b=c#d",
    "a\\b",
    " a ",
    "...",
    "~*:;,@$",
    "A B",
]


def test_a_bucket_is_a_directory_whoever_made_it(cluster, s3, bucket):
    cluster.run("mkdir", "/by-command")
    cluster.run("touch", "/only-a-file")
    names = [item["Name"] for item in s3.list_buckets()["Buckets"]]
    assert {bucket.name, "by-command"} <= set(names) and "only-a-file" not in names
    Bucket(s3, "by-command").put("a/b", b"data")
    assert cluster.run("cat", "/by-command/a/b") == b"data"
    with refused(409, "BucketAlreadyOwnedByYou"):
        bucket.create_bucket()


def test_a_missing_bucket_is_not_made_by_a_put(cluster, s3):
    missing = Bucket(s3, "missing")
    for call in (
        lambda: missing.put("a", b"x"),
        lambda: missing.get("a"),
        missing.listing,
        missing.delete_bucket,
    ):
        with refused(404, "NoSuchBucket"):
            call()
    with refused(404):
        missing.head_bucket()
    assert not cluster.has("/missing")


def test_a_bucket_is_deleted_with_its_uploads_but_not_with_keys(cluster, bucket):
    bucket.put("a/b", b"x")
    upload = Upload(bucket, "big")
    upload.part(1, b"part")
    with refused(409, "BucketNotEmpty"):
        bucket.delete_bucket()
    bucket.delete("a/b")
    cluster.run("ln", "-s", "nowhere", f"{bucket.path}/link")
    with refused(409, "BucketNotEmpty", "no objects"):
        bucket.delete_bucket()
    assert len(bucket.list_parts(**upload.names)["Parts"]) == 1
    cluster.run("rm", f"{bucket.path}/link")
    bucket.delete_bucket()
    assert not cluster.has(bucket.path)


def test_a_bucket_with_snapshots_keeps_its_uploads(cluster, bucket):
    cluster.run("snapshot", "create", bucket.path, "monday")
    upload = Upload(bucket, "big")
    upload.part(1, b"part")
    with refused(400, "InvalidRequest", "has snapshots"):
        bucket.delete_bucket()
    assert len(bucket.list_parts(**upload.names)["Parts"]) == 1
    cluster.run("snapshot", "delete", bucket.path, "monday")
    bucket.delete_bucket()


def test_names_are_never_rewritten(cluster, bucket):
    for key in ODD_KEYS:
        bucket.put(key, key.encode())
    assert bucket.listing() == bucket.listing("list_objects") == sorted(ODD_KEYS)
    assert cluster.run("cat", *(f"{bucket.path}/{key}" for key in ODD_KEYS)).decode() == "".join(ODD_KEYS)
    # Unlike boto3, this asks for keys that are not encoded as in URLs.
    plain = ElementTree.fromstring(Request(cluster.url, cluster.key, "GET", bucket.path).send().body)
    assert [key.text for key in plain.findall("{*}Contents/{*}Key")] == sorted(ODD_KEYS)
    for key in ODD_KEYS:
        bucket.copy(key, "copy")
        assert bucket.get("copy") == bucket.get(key) == key.encode()
    bucket.delete_objects(Delete={"Objects": [{"Key": key} for key in ODD_KEYS]})
    assert bucket.listing() == ["copy"]


def test_directories_go_with_their_last_key(cluster, bucket):
    bucket.put("a/b/c", b"x")
    bucket.put("a/d", b"x")
    with refused(404):
        bucket.head("a/")
    with refused(404, "NoSuchKey"):
        bucket.get("a")
    bucket.delete("a/b/c")
    assert not cluster.has(f"{bucket.path}/a/b")
    bucket.delete("a/d")
    assert cluster.run("ls", bucket.path) == b""


def test_a_directory_that_was_put_stays_until_it_is_deleted(cluster, bucket):
    bucket.put("a/")
    bucket.put("a/b", b"x")
    assert bucket.listing() == ["a/", "a/b"]
    bucket.delete("a/b")
    assert bucket.listing() == ["a/"]
    head = bucket.head("a/")
    assert (head["ContentType"], head["ContentLength"]) == ("application/x-directory", 0)
    bucket.put("a/b", b"x")
    bucket.delete("a/")
    assert bucket.listing() == ["a/b"]
    bucket.delete("a/b")
    assert not cluster.has(f"{bucket.path}/a")
    with refused(400):
        bucket.put("c/", b"body")


def test_a_directory_with_a_quota_stays(cluster, bucket):
    bucket.put("a/b", b"x")
    cluster.run("admin", "quota", f"{bucket.path}/a", "--bytes", "1GiB")
    bucket.delete("a/b")
    assert cluster.has(f"{bucket.path}/a")


def test_a_key_cannot_be_a_file_and_a_directory(bucket):
    bucket.put("first", b"1")
    bucket.put("second/below", b"2")
    with refused(400, saying="first"):
        bucket.put("first/below", b"x")
    with refused(400, saying="second"):
        bucket.put("second", b"x")
    with refused(404, "NoSuchKey"):
        bucket.get("first/below")
    for other in ("second", "first/", "first/below"):
        bucket.delete(other)
    assert bucket.listing() == ["first", "second/below"]


@pytest.mark.parametrize(
    "key",
    [
        "a//b",
        "/a",
        "a/./b",
        "a/../b",
        "..",
        "a\nb",
        "a\0b",
        ".cairn-uploads/x",
        ".snapshot/x",
        "a/.snapshot/x/y",
    ],
)
def test_a_key_that_no_file_can_have_is_refused(cluster, bucket, key):
    assert Request(cluster.url, cluster.key, "PUT", f"{bucket.path}/{key}").send(b"x").status == 400
    assert cluster.run("ls", bucket.path) == b""


def test_keys_have_1024_bytes_and_their_parts_255(bucket):
    longest = "/".join(["x" * 255] * 3 + ["y" * 254, "z"])
    bucket.put(longest, b"x")
    assert len(longest) == 1024 and bucket.listing() == [longest]
    for key in (longest + "z", "x" * 256, "ä" * 128):
        with refused(400, "KeyTooLongError"):
            bucket.put(key, b"x")


def test_snapshots_can_be_read_but_not_changed(cluster, bucket):
    bucket.put("a/b", b"old")
    cluster.run("snapshot", "create", f"{bucket.path}/a", "monday")
    bucket.put("a/b", b"new")
    with refused(400):
        bucket.put("a/.snapshot/monday/b", b"x")
    assert bucket.get("a/.snapshot/monday/b") == b"old"
    assert bucket.listing() == ["a/b"]
    bucket.copy("a/.snapshot/monday/b", "a/b")
    assert bucket.get("a/b") == b"old"


def test_puts_succeed_while_deletes_remove_their_directory(bucket, twin):
    def churn(through, key):
        for _ in range(20):
            through.put(key, b"x")
            through.delete(key)

    at_once(lambda: churn(bucket, "a/b/one"), lambda: churn(twin, "a/b/two"))
    assert bucket.listing(Delimiter="/") == []


def test_each_deletion_has_its_own_result(bucket):
    bucket.put("a", b"x")
    assert bucket.delete("missing")["ResponseMetadata"]["HTTPStatusCode"] == 204
    bucket.put("stays", b"x")
    objects = [
        {"Key": "a"},
        {"Key": "stays", "ETag": f'"{"0" * 32}"'},
        *({"Key": f"no/{n}"} for n in range(998)),
    ]
    answer = bucket.delete_objects(Delete={"Objects": objects})
    assert [(error["Key"], error["Code"]) for error in answer["Errors"]] == [("stays", "PreconditionFailed")]
    assert len(answer["Deleted"]) == 999 and bucket.listing() == ["stays"]
    assert "Deleted" not in bucket.delete_objects(Delete={"Objects": [{"Key": "stays"}], "Quiet": True})
    assert bucket.listing() == []


@pytest.mark.parametrize(("key", "is_xml"), [("a\uffff", False), ("a\ufffe", False), ("a\x9b", True)])
def test_an_odd_character_is_refused_in_a_new_key_and_breaks_no_listing(cluster, bucket, key, is_xml):
    for call in (lambda: bucket.put(key, b"x"), lambda: Upload(bucket, key)):
        with refused(400, "InvalidArgument"):
            call()
    cluster.run("put", "-", f"{bucket.path}/{key}", data=b"old")
    bucket.put("b", b"x")
    plain = Request(cluster.url, cluster.key, "GET", bucket.path, query={"max-keys": "1"}).send()
    assert ElementTree.fromstring(plain.body).findtext("{*}Contents/{*}Key") == (key if is_xml else "b")
    assert bucket.listing() == [key, "b"] and bucket.get(key) == b"old"
    bucket.delete(key)
    assert bucket.listing() == ["b"]
