"""Tags, storage classes, encryption, checksums on request, and what is missing."""

import base64
import hashlib
import zlib

from harness.wire import Request

from sdk import PART_BYTES, Bucket, Upload, connect, etag_of, refused


def tags_of(bucket, key):
    return {tag["Key"]: tag["Value"] for tag in bucket.get_object_tagging(Key=key)["TagSet"]}


def set_tags(bucket, key, tags):
    bucket.put_object_tagging(Key=key, Tagging={"TagSet": [{"Key": k, "Value": v} for k, v in tags.items()]})


def b64(data):
    return base64.b64encode(data).decode()


def test_tags_come_with_puts_copies_and_uploads(bucket):
    bucket.put("a", b"x", Tagging="k=a+b%26&empty")
    bucket.copy("a", "kept", MetadataDirective="REPLACE")
    bucket.copy("a", "replaced", TaggingDirective="REPLACE", Tagging="new=1")
    upload = Upload(bucket, "parts", Tagging="new=1")
    upload.complete([upload.part(1, b"x")])
    assert tags_of(bucket, "a") == tags_of(bucket, "kept") == {"k": "a b&", "empty": ""}
    assert tags_of(bucket, "replaced") == tags_of(bucket, "parts") == {"new": "1"}
    assert bucket.get_object(Key="a")["TagCount"] == 2
    with refused(400, "InvalidTag"):
        bucket.put("a", b"y", Tagging="&".join(f"k{n}=v" for n in range(11)))
    bucket.put("a", b"y")
    assert tags_of(bucket, "a") == {}


def test_setting_tags_changes_nothing_else_and_needs_the_right_to_write(cluster, bucket):
    def state():
        return bucket.list_objects_v2(Prefix="a")["Contents"], bucket.head("a")["Metadata"]

    bucket.put("a", b"x", Metadata={"m": "1"})
    bucket.put("own/")
    before = state()
    set_tags(bucket, "a", {"é": "<&>"})
    for name, path, options in (("tag-other", "/own", []), ("tag-reader", "", ["--read-only"])):
        key = cluster.add_key(name, bucket.path + path, *options)
        with refused(403):
            set_tags(bucket.through(connect(cluster.url, key)), "a", {})
    with refused(404, "NoSuchKey"):
        set_tags(bucket, "none", {})
    assert tags_of(bucket, "a") == {"é": "<&>"} and state() == before
    limited = bucket.through(
        connect(cluster.start_gateway(path=bucket.path).url, cluster.add_key("tag", bucket.path))
    )
    Bucket(limited.client, "own").put("b")
    set_tags(Bucket(limited.client, "own"), "b", {"k": "v"})
    assert tags_of(bucket, "own/b") == {"k": "v"}
    bucket.delete("own/b")
    bucket.delete_object_tagging(Key="a")
    assert tags_of(bucket, "a") == {} and state() == before


def test_storage_classes_are_accepted_and_reported_as_standard(bucket):
    bucket.put("a", b"x", StorageClass="STANDARD_IA")
    bucket.copy("a", "a", StorageClass="GLACIER")
    assert bucket.get("a") == b"x" and bucket.list_objects_v2()["Contents"][0]["StorageClass"] == "STANDARD"
    with refused(400, "InvalidStorageClass"):
        bucket.put("a", StorageClass="FAST")


def test_encryption_is_claimed_only_if_the_operator_has_declared_it(cluster, bucket):
    declared = bucket.through(connect(cluster.start_gateway("--encrypted-disks").url, cluster.key))
    setting = {"Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}]}
    declared.put("a", ServerSideEncryption="AES256")
    declared.put_bucket_encryption(ServerSideEncryptionConfiguration=setting)
    assert declared.get_bucket_encryption()["ServerSideEncryptionConfiguration"] == setting
    assert declared.head("a")[
        "ServerSideEncryption"
    ] == "AES256" and "ServerSideEncryption" not in bucket.head("a")
    with refused(501, saying="--encrypted-disks"):
        bucket.put("a", ServerSideEncryption="AES256")
    with refused(501, saying="--encrypted-disks"):
        bucket.put_bucket_encryption(ServerSideEncryptionConfiguration=setting)
    with refused(501, saying="KMS"):
        declared.put("a", ServerSideEncryption="aws:kms")


def test_a_copy_gets_the_checksum_that_it_asks_for(bucket):
    bucket.put("a", b"hello")
    sha = b64(hashlib.sha256(b"hello").digest())
    for key in ("b", "a"):
        assert bucket.copy("a", key, ChecksumAlgorithm="SHA256")["CopyObjectResult"]["ChecksumSHA256"] == sha
        head = bucket.head(key, ChecksumMode="ENABLED")
        assert (head["ChecksumSHA256"], head["ETag"], bucket.get(key)) == (sha, etag_of(b"hello"), b"hello")
    assert "ChecksumCRC32" in bucket.copy("a", "c", ChecksumAlgorithm="CRC32")["CopyObjectResult"]
    with refused(400, "InvalidRequest", "onto itself"):
        bucket.copy("a", "a")


def test_an_upload_keeps_its_type_of_checksum_and_its_attributes_show_it(bucket):
    def crc(data):
        return zlib.crc32(data).to_bytes(4, "big")

    parts = [bytes(PART_BYTES), b"end"]
    for kind, checksum in (
        ("COMPOSITE", crc(b"".join(map(crc, parts)))),
        ("FULL_OBJECT", crc(b"".join(parts))),
    ):
        upload = Upload(bucket, "a", ChecksumAlgorithm="CRC32", ChecksumType=kind)
        etag = upload.complete([upload.part(number, data) for number, data in enumerate(parts, 1)])
        names = ["ETag", "Checksum", "ObjectSize", "ObjectParts"]
        found = bucket.get_object_attributes(Key="a", ObjectAttributes=names, PartNumberMarker=1)
        assert found["Checksum"] == {"ChecksumCRC32": b64(checksum), "ChecksumType": kind}
        assert (found["ETag"], found["ObjectSize"]) == (etag.strip('"'), PART_BYTES + 3)
        assert found["ObjectParts"]["TotalPartsCount"] == 2
        assert found["ObjectParts"]["Parts"] == [{"PartNumber": 2, "Size": 3}]
    with refused(404, "NoSuchUpload"):
        upload.complete([{"PartNumber": 1, "ETag": "malformed"}])


def test_settings_that_change_nothing_are_accepted(bucket):
    bucket.put("a", b"x", ExpectedBucketOwner="cairn")
    bucket.put_object_acl(Key="a", ACL="private")
    bucket.put_bucket_acl(ACL="private")
    for setting in ("policy", "cors", "lifecycle", "tagging"):
        getattr(bucket, f"delete_bucket_{setting}")()
    with refused(403, "AccessDenied"):
        bucket.delete("a", ExpectedBucketOwner="123456789012")
    assert bucket.get("a") == b"x"


def test_only_reads_ignore_unknown_parameters(cluster, bucket):
    def send(method, name):
        return Request(cluster.url, cluster.key, method, f"{bucket.path}/a", query={name: "1"}).send()

    bucket.put("a", b"x")
    assert send("PUT", "v").status == send("DELETE", "v").status == 501
    assert send("GET", "v").body == b"x" and b"support torrents" in send("GET", "torrent").body


def test_a_new_bucket_needs_a_name_of_s3_and_keeps_its_date(cluster, s3, bucket):
    def created():
        return s3.list_buckets(Prefix=bucket.name)["Buckets"][0]["CreationDate"]

    with refused(400, "InvalidBucketName", "cairn mkdir"):
        Bucket(s3, "Ab").create_bucket()
    cluster.run("mkdir", "/Ab")
    Bucket(s3, "Ab").put("a")
    before = created()
    bucket.put("a")
    assert created() == before


def test_files_that_were_moved_into_an_upload_go_into_the_trash(cluster, bucket):
    """The hourly sweep ends uploads in the same way as the deletion of a bucket."""
    with_trash = bucket.through(connect(cluster.start_gateway("--trash").url, cluster.key))
    for end in (lambda names: with_trash.abort_multipart_upload(**names), lambda _: bucket.delete_bucket()):
        upload = Upload(bucket, "big")
        cluster.run("put", "-", f"{bucket.path}/.cairn-uploads/{upload.id}/moved", data=b"precious")
        end(upload.names)
        assert not cluster.has(f"{bucket.path}/.cairn-uploads")
        [path] = [entry["path"] for entry in cluster.json("undelete") if upload.id in entry["path"]]
        cluster.run("undelete", path, f"/{upload.id}")
        assert cluster.run("cat", f"/{upload.id}/moved") == b"precious"
