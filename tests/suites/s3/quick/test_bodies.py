"""Checksums, and the forms in which clients send a body."""

import pytest
from harness.wire import Request, sha256

from checksums import ALGORITHMS, checksum, content_md5
from sdk import refused

SIGNED_CHUNKS = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"
CHUNKED = [SIGNED_CHUNKS, f"{SIGNED_CHUNKS}-TRAILER", "STREAMING-UNSIGNED-PAYLOAD-TRAILER"]
CHUNKS = [b"a" * 9000, b"b" * 8192, b"end"]
DATA = b"".join(CHUNKS)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_a_checksum_is_compared_and_returned(cluster, bucket, algorithm):
    def request(method, headers):
        return Request(cluster.url, cluster.key, method, f"{bucket.path}/a", headers)

    name, right = f"x-amz-checksum-{algorithm}", checksum(algorithm, b"data")
    assert request("PUT", {name: right}).send(b"data").status == 200
    assert request("PUT", {name: right}).send(b"date").refusal == (400, "BadDigest")
    answer = request("GET", {"x-amz-checksum-mode": "ENABLED"}).send()
    assert (answer.body, answer.headers[name]) == (b"data", right)
    # An SDK would compare it with the range.
    assert name not in request("GET", {"x-amz-checksum-mode": "ENABLED", "range": "bytes=1-2"}).send().headers


def test_digests_of_the_body_are_compared(cluster, bucket):
    bucket.put("a", b"data", ContentMD5=content_md5(b"data"))
    with refused(400, "BadDigest"):
        bucket.put("a", b"date", ContentMD5=content_md5(b"data"))
    with refused(400, "InvalidDigest"):
        bucket.put("a", b"date", ContentMD5="nonsense")
    request = Request(cluster.url, cluster.key, "PUT", f"{bucket.path}/a", payload=sha256(b"data"))
    assert request.send(b"date").refusal == (400, "XAmzContentSHA256Mismatch")
    assert bucket.get("a") == b"data"


def chunked_put(cluster, bucket, payload, length):
    headers = {"content-encoding": "aws-chunked,gzip", "x-amz-decoded-content-length": str(length)}
    trailer = f"x-amz-checksum-crc32:{checksum('crc32', DATA)}" if payload.endswith("TRAILER") else ""
    if trailer:
        headers["x-amz-trailer"] = "x-amz-checksum-crc32"
    request = Request(cluster.url, cluster.key, "PUT", f"{bucket.path}/a", headers, payload=payload)
    return request, request.chunked(CHUNKS, trailer)


@pytest.mark.parametrize("payload", CHUNKED)
def test_a_body_in_chunks_is_stored_only_if_it_is_intact(cluster, bucket, payload):
    request, body = chunked_put(cluster, bucket, payload, len(DATA))
    assert request.send(body.replace(b"end", b"and")).status == (403 if "HMAC" in payload else 400)
    assert request.send(body[: body.index(b"end") + 5]).status == 400
    for length in (len(DATA) - 1, len(DATA) + 1):
        other, other_body = chunked_put(cluster, bucket, payload, length)
        assert other.send(other_body).status == 400
    assert bucket.listing() == []
    assert request.send(body).status == 200
    assert (bucket.get("a"), bucket.head("a")["ContentEncoding"]) == (DATA, "gzip")


def test_a_list_of_deletions_needs_a_checksum(cluster, bucket):
    def delete(headers):
        return (
            Request(cluster.url, cluster.key, "POST", bucket.path, headers, {"delete": ""}).send(body).status
        )

    body = b"<Delete><Object><Key>a</Key></Object></Delete>"
    bucket.put("a", b"x")
    assert delete({}) == delete({"content-md5": content_md5(b"other")}) == 400
    assert bucket.listing() == ["a"]
    assert delete({"content-md5": content_md5(body)}) == 200
    assert bucket.listing() == []
