"""Uploads in parts."""

import random
from functools import partial

import pytest

from checksums import checksum
from sdk import PART_BYTES, Upload, at_once, etag_of, etag_of_parts, refused, status_of

BIG = random.Random(1).randbytes(PART_BYTES)


def assert_has(bucket, key, data):
    # A difference of megabytes would take pytest minutes to show.
    assert etag_of(bucket.get(key)) == etag_of(data)


def test_parts_in_any_order_become_one_object(cluster, bucket, twin):
    upload = Upload(bucket, "a/b", ContentType="a/b", Metadata={"own": "1"})
    upload.part(10_000, b"replaced")
    upload.part(5, b"left out")
    last, first = upload.part(10_000, b"end"), upload.part(2, BIG)
    assert first["ETag"] == etag_of(BIG) and bucket.listing() == []
    parts = [
        (part["PartNumber"], part["ETag"], part["Size"]) for part in twin.list_parts(**upload.names)["Parts"]
    ]
    assert parts == [(2, first["ETag"], len(BIG)), (5, etag_of(b"left out"), 8), (10_000, last["ETag"], 3)]
    last["ETag"] = last["ETag"].strip('"')
    assert upload.complete([first, last], through=twin) == etag_of_parts(BIG, b"end")
    assert_has(bucket, "a/b", BIG + b"end")
    assert bucket.get("a/b", Range=f"bytes={len(BIG) - 2}-") == BIG[-2:] + b"end"
    head = bucket.head("a/b", ChecksumMode="ENABLED")
    assert (head["ETag"], head["ContentType"], head["Metadata"]) == (
        etag_of_parts(BIG, b"end"),
        "a/b",
        {"own": "1"},
    )
    assert head["ChecksumCRC32"] == checksum("crc32", BIG + b"end")
    assert cluster.json("du", bucket.path)[0]["bytes"] == len(BIG) + 3


def test_a_refused_list_leaves_the_parts(bucket):
    bucket.put("a", b"old")
    upload = Upload(bucket, "a")
    one, two = upload.part(1, b"one"), upload.part(2, b"two")
    for parts, code in [
        ([one, two], "EntityTooSmall"),
        ([two, one], "InvalidPartOrder"),
        ([one, one], "InvalidPartOrder"),
        ([one | {"ETag": two["ETag"]}], "InvalidPart"),
        ([one | {"PartNumber": 3}], "InvalidPart"),
        ([], None),
    ]:
        with refused(400, code):
            upload.complete(parts)
    with refused(412):
        upload.complete([one], IfNoneMatch="*")
    for number in (0, 10_001):
        with refused(400):
            upload.part(number, b"x")
    assert bucket.get("a") == b"old"
    upload.complete([two])
    assert bucket.get("a") == b"two"


def test_an_upload_is_known_by_its_id_and_key_until_it_is_aborted(cluster, bucket):
    upload = Upload(bucket, "a")
    part = upload.part(1, b"x")
    for key, name in [("b", upload.id), ("a", "0" * 32), ("a", ".."), ("a", f"{upload.id}/")]:
        with refused(404, "NoSuchUpload"):
            bucket.upload_part(Key=key, UploadId=name, PartNumber=1, Body=b"x")
    bucket.abort_multipart_upload(**upload.names)
    for call in (lambda: upload.part(2, b"x"), lambda: upload.complete([part])):
        with refused(404, "NoSuchUpload"):
            call()
    assert cluster.json("du", bucket.path)[0]["bytes"] == 0
    assert bucket.name.encode() + b"/" not in cluster.run("undelete")


def test_uploads_and_parts_are_listed_in_pages(bucket):
    def paged(method, field, **more):
        pages = bucket.client.get_paginator(method).paginate(Bucket=bucket.name, **more)
        return [item for page in pages for item in page.get(field, [])]

    uploads = [Upload(bucket, key) for key in ("b", "a/1", "a/1", "c d")]
    listed = paged("list_multipart_uploads", "Uploads", MaxUploads=1)
    assert [item["Key"] for item in listed] == ["a/1", "a/1", "b", "c d"]
    assert {item["UploadId"] for item in listed} == {upload.id for upload in uploads}
    assert len(paged("list_multipart_uploads", "Uploads", Prefix="a/")) == 2
    for number in (10, 9, 100):
        uploads[0].part(number, b"x")
    assert [part["PartNumber"] for part in paged("list_parts", "Parts", MaxParts=1, **uploads[0].names)] == [
        9,
        10,
        100,
    ]


def test_parts_can_be_copies(bucket):
    bucket.put("source", b"<" + BIG)
    upload = Upload(bucket, "a")
    parts = []
    for number, text in enumerate([f"1-{len(BIG)}", "0-2"], 1):
        source = {"CopySource": f"{bucket.name}/source", "CopySourceRange": f"bytes={text}"}
        answer = bucket.upload_part_copy(PartNumber=number, **source, **upload.names)
        parts.append({"PartNumber": number, "ETag": answer["CopyPartResult"]["ETag"]})
    bucket.delete("source")
    upload.complete(parts)
    assert_has(bucket, "a", BIG + b"<" + BIG[:2])


def test_a_repeated_complete_gets_the_first_answer(bucket, twin):
    upload = Upload(bucket, "a")
    parts = [upload.part(1, b"x")]
    assert upload.complete(parts) == upload.complete(parts, through=twin)
    bucket.put("a", b"later")
    with refused(404, "NoSuchUpload"):
        upload.complete(parts)
    assert bucket.get("a") == b"later"


def test_two_gateways_complete_the_same_list_at_once(bucket, twin):
    for bodies in [[BIG, b"end"]] + [[bytes([n])] for n in range(8)]:
        upload = Upload(bucket, "a")
        parts = [upload.part(number, body) for number, body in enumerate(bodies, 1)]
        etags = at_once(partial(upload.complete, parts), partial(upload.complete, parts, through=twin))
        assert etags == [etag_of_parts(*bodies)] * 2
        assert_has(bucket, "a", b"".join(bodies))


def test_one_of_two_different_lists_wins(bucket, twin):
    for first in [[BIG]] + [[]] * 8:
        upload = Upload(bucket, "a")
        common = [upload.part(1, body) for body in first]
        ends = [f"{upload.id} {n}".encode() for n in (2, 3)]
        one = partial(upload.complete, [*common, upload.part(2, ends[0])])
        other = partial(upload.complete, [*common, upload.part(3, ends[1])], through=twin)
        statuses = at_once(partial(status_of, one), partial(status_of, other))
        assert sorted(statuses) == [200, 404]
        assert_has(bucket, "a", b"".join(first) + ends[statuses.index(200)])


@pytest.mark.parametrize("survivor", ["snapshot", "object"])
def test_a_snapshot_during_an_upload_and_the_object_do_not_need_each_other(cluster, bucket, survivor):
    upload = Upload(bucket, "a")
    first = upload.part(1, BIG)
    cluster.run("snapshot", "create", bucket.path, "during")
    assert upload.complete([first, upload.part(2, b"end")]) == etag_of_parts(BIG, b"end")
    if survivor == "object":
        cluster.run("snapshot", "delete", bucket.path, "during")
        assert_has(bucket, "a", BIG + b"end")
    else:
        bucket.delete("a")
        files = cluster.json("ls", f"{bucket.path}/.snapshot/during/.cairn-uploads/{upload.id}")
        assert etag_of(cluster.run("cat", *(file["path"] for file in files))) == etag_of(BIG)
