"""An S3 key has one directory, and reads or writes."""

from types import SimpleNamespace

import pytest
from harness import PATIENCE, until
from harness.wire import fetch

from sdk import MIB, Bucket, Upload, connect, refused, status_of


@pytest.fixture(scope="module")
def users(cluster, s3):
    """The bucket `homes` for each S3 key."""
    names = ["ann", "bob", "eve", "gone"]
    admin = Bucket(s3, "homes")
    admin.create_bucket()
    for name in [*names, "ann2"]:
        admin.put(f"{name}/file", name.encode())
    Bucket(s3, "private").create_bucket()
    keys = {name: cluster.add_key(name, f"/homes/{name}") for name in names}
    keys["reader"] = cluster.add_key("reader", "/homes", "--read-only")
    url = cluster.url
    buckets = {name: admin.through(connect(url, key, signature_version="s3v4")) for name, key in keys.items()}
    return SimpleNamespace(admin=admin, keys=keys, **buckets)


def assert_denied(*calls):
    assert [status_of(call) for call in calls] == [403] * len(calls)


def test_a_key_works_in_its_directory(users):
    ann = users.ann
    ann.head_bucket()
    ann.put("ann/a/b", b"x")
    ann.copy("ann/a/b", "ann/a/c")
    upload = Upload(ann, "ann/a/d")
    upload.complete([upload.part(1, b"y")])
    assert ann.listing(Prefix="ann/a/") == ["ann/a/b", "ann/a/c", "ann/a/d"]
    assert [item["Name"] for item in ann.client.list_buckets()["Buckets"]] == ["homes"]


@pytest.mark.parametrize("key", ["bob/file", "bob/missing", "ann2/file", "top"])
def test_a_key_gets_nothing_outside_its_directory(users, key):
    ann, before = users.ann, users.admin.listing()
    upload = Upload(ann, "ann/stolen")
    assert_denied(
        lambda: ann.get(key),
        lambda: ann.head(key),
        lambda: ann.put(key, b"x"),
        lambda: ann.delete(key),
        lambda: ann.copy(key, "ann/stolen"),
        lambda: ann.copy("ann/file", key),
        lambda: ann.upload_part_copy(PartNumber=1, CopySource=f"homes/{key}", **upload.names),
        lambda: Upload(ann, key),
        lambda: ann.listing(Prefix=key),
    )
    assert [error["Code"] for error in ann.delete_objects(Delete={"Objects": [{"Key": key}]})["Errors"]] == [
        "AccessDenied"
    ]
    assert users.admin.listing() == before


def test_a_key_gets_nothing_of_other_buckets_and_uploads(users):
    ann, upload = users.ann, Upload(users.bob, "bob/big")
    part = upload.part(1, b"x")
    private = Bucket(ann.client, "private")
    assert_denied(
        ann.listing,
        lambda: ann.listing(Prefix="ann"),
        private.listing,
        private.delete_bucket,
        Bucket(ann.client, "new").create_bucket,
        lambda: ann.list_parts(**upload.names),
        lambda: ann.upload_part(PartNumber=1, Body=b"y", **upload.names),
        lambda: ann.abort_multipart_upload(**upload.names),
        lambda: upload.complete([part], through=ann),
    )
    with refused(404, "NoSuchUpload"):
        ann.list_parts(Key="ann/big", UploadId=upload.id)
    assert upload.id not in str(ann.list_multipart_uploads(Prefix="ann/"))
    upload.complete([part])


def test_links_and_dots_do_not_lead_out_of_the_directory(cluster, users):
    cluster.run("ln", "-s", "../bob", "/homes/ann/link")
    for key in ("ann/link/file", "ann/../bob/file"):
        assert status_of(lambda key=key: users.ann.get(key)) in (400, 403, 404)
        assert status_of(lambda key=key: users.ann.copy(key, "ann/stolen")) in (400, 403, 404)
        assert status_of(lambda key=key: users.ann.put(key, b"x")) in (400, 403)
    assert users.admin.get("bob/file") == b"bob"


def test_a_key_follows_its_directory_and_not_its_name(cluster, users):
    eve = users.eve
    assert eve.get("eve/file") == b"eve"
    cluster.run("mv", "/homes/eve", "/homes/eve-old")
    users.admin.put("eve/file", b"of a stranger")
    assert_denied(
        lambda: eve.get("eve/file"),
        lambda: eve.put("eve/file", b"x"),
        lambda: eve.listing(Prefix="eve/"),
        lambda: eve.copy("eve/file", "eve-old/stolen"),
    )
    assert eve.get("eve-old/file") == b"eve"


def test_uploads_do_not_go_to_the_next_owner_of_a_path(cluster, users):
    def owner(name):
        cluster.run("mkdir", "-p", "/homes/flat")
        return users.admin.through(connect(cluster.url, cluster.add_key(name, "/homes/flat")))

    def uploads(bucket):
        return [item["UploadId"] for item in bucket.list_multipart_uploads(Prefix="flat/").get("Uploads", [])]

    first = owner("first")
    upload, of_admin = Upload(first, "flat/big"), Upload(users.admin, "flat/other")
    part = upload.part(1, b"secret")
    assert uploads(first) == [upload.id]
    cluster.run("mv", "/homes/flat", "/homes/flat-old")
    stranger = owner("next")
    assert uploads(stranger) == [] and uploads(users.reader) == [upload.id, of_admin.id]
    for call in (
        lambda: stranger.list_parts(**upload.names),
        lambda: stranger.list_parts(**of_admin.names),
        lambda: upload.complete([part], through=stranger),
    ):
        with refused(404, "NoSuchUpload"):
            call()
    for each in (upload, of_admin):
        users.admin.abort_multipart_upload(**each.names)


def test_a_key_that_has_deleted_all_its_objects_can_put_again(users):
    bob = users.bob
    for key in bob.listing(Prefix="bob/"):
        bob.delete(key)
    bob.put("bob/file", b"bob")
    assert bob.listing(Prefix="bob/") == ["bob/file"]


def test_a_read_only_key_changes_nothing(users):
    reader, before = users.reader, users.admin.listing()
    upload = Upload(users.admin, "ann/big")
    part = upload.part(1, b"x")
    assert reader.get("ann/file") == b"ann" and reader.listing() == before
    assert_denied(
        lambda: reader.put("new", b"x"),
        lambda: reader.put("new/"),
        lambda: reader.delete("ann/file"),
        lambda: reader.copy("ann/file", "new"),
        lambda: reader.copy("ann/file", "ann/file", MetadataDirective="REPLACE"),
        lambda: Upload(reader, "new"),
        lambda: reader.upload_part(PartNumber=1, Body=b"y", **upload.names),
        lambda: reader.abort_multipart_upload(**upload.names),
        lambda: upload.complete([part], through=reader),
        reader.delete_bucket,
    )
    status_of(lambda: reader.delete_objects(Delete={"Objects": [{"Key": "ann/file"}]}))
    assert users.admin.listing() == before


def test_a_removed_key_ends_with_its_urls(cluster, users):
    gone = users.gone
    url = gone.presign("get_object", "gone/file")
    assert fetch("GET", url).body == b"gone"
    cluster.run("admin", "client", "remove", "gone")
    until("the end of an S3 key", lambda: fetch("GET", url).status == 403, within=40)
    assert_denied(lambda: gone.get("gone/file"), lambda: gone.put("gone/new", b"x"))


@pytest.mark.parametrize("options", [[], ["--read-only"]], ids=["writer", "reader"])
def test_an_ordinary_client_gets_no_s3_keys(cluster, options):
    name = f"ordinary{len(options)}"
    cluster.run("admin", "client", "add", name, *options)
    log = cluster.home / f"{name}.log"
    assert (
        cluster.spawn(log, "--cluster", f"{name}.toml", "s3", "--listen", "127.0.0.1:0").wait(PATIENCE) == 1
    )
    assert "--gateway" in log.read_text()


def test_a_limited_gateway_knows_only_the_keys_of_its_directory(cluster, users, rng):
    url = cluster.start_gateway(path="/homes/ann").url
    inner = Bucket(connect(url, users.keys["ann"]), "inner")
    inner.create_bucket()
    data = rng.randbytes(MIB)
    inner.put("a", data)
    inner.copy("a", "b")
    upload = Upload(inner, "c")
    upload.complete([upload.part(1, data)])
    assert inner.get("b") == inner.get("c") == users.admin.get("ann/inner/b") == data
    for key in (cluster.key, users.keys["bob"]):
        with refused(403, "InvalidAccessKeyId"):
            inner.through(connect(url, key)).get("a")
