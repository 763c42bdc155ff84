"""Who has no valid signature gets nothing, and a presigned URL allows one request only."""

from datetime import timedelta

import pytest
from harness import Key, until
from harness.wire import Request, fetch, finish

from sdk import connect, refused


@pytest.fixture(params=["s3v4", "s3"], ids=["version 4", "version 2"])
def signer(request, cluster, bucket):
    return bucket.through(connect(cluster.url, cluster.key, signature_version=request.param))


def test_a_presigned_url_gets_or_puts_its_object(bucket, signer):
    key = "a b/ä+%.txt"
    assert fetch("PUT", signer.presign("put_object", key), b"data").status == 200
    assert bucket.get(key) == fetch("GET", signer.presign("get_object", key)).body == b"data"
    url = signer.presign(
        "get_object", key, ResponseContentType="a/b", ResponseContentDisposition="attachment"
    )
    headers = fetch("GET", url).headers
    assert (headers["content-type"], headers["content-disposition"]) == ("a/b", "attachment")


def test_a_presigned_url_allows_nothing_else(bucket, signer):
    bucket.put("public", b"public")
    bucket.put("secret", b"secret")
    url = signer.presign("get_object", "public")
    assert fetch("GET", url.replace("/public", "/secret")).refusal == (403, "SignatureDoesNotMatch")
    assert fetch("GET", url + "&response-content-type=text/html").status == 403
    assert fetch("PUT", url, b"x").status == fetch("DELETE", url).status == 403
    assert bucket.get("public") == b"public"


def test_an_upload_url_with_an_added_header_is_refused(bucket, signer):
    bucket.put("secret", b"secret")
    url = signer.presign("put_object", "upload")
    for header in ({"x-amz-copy-source": f"{bucket.name}/secret"}, {"x-amz-meta-added": "1"}):
        assert fetch("PUT", url, headers=header).status == 403
    assert bucket.listing() == ["secret"]


def test_a_presigned_url_expires(bucket, signer):
    bucket.put("a", b"x")
    url = signer.presign("get_object", "a", seconds=1)
    until("the end of a URL", lambda: fetch("GET", url).status == 403)


def test_a_presigned_url_lasts_a_week_at_most(bucket, signer):
    bucket.put("a", b"x")
    assert fetch("GET", signer.presign("get_object", "a", seconds=7 * 86400)).status == 200
    assert fetch("GET", signer.presign("get_object", "a", seconds=8 * 86400)).status in (400, 403)


def test_version_2_is_for_urls_of_objects_only(cluster, bucket):
    old = bucket.through(connect(cluster.url, cluster.key, signature_version="s3"))
    bucket.put("a", b"x")
    with refused(400):
        old.get("a")
    assert fetch("DELETE", old.presign("delete_object", "a")).status in (400, 403)
    assert fetch(
        "GET", old.client.generate_presigned_url("list_objects", {"Bucket": bucket.name})
    ).status in (400, 403)
    assert bucket.listing() == ["a"]


def test_strangers_are_refused(cluster, bucket):
    bucket.put("a", b"x")
    key = cluster.key
    with refused(403, "SignatureDoesNotMatch"):
        bucket.through(connect(cluster.url, Key(key.id, key.secret[::-1]))).get("a")
    with refused(403, "InvalidAccessKeyId"):
        bucket.through(connect(cluster.url, Key("UNKNOWN", key.secret))).get("a")
    for path in ("/", bucket.path, f"{bucket.path}/a"):
        assert fetch("GET", cluster.url + path).refusal == (403, "AccessDenied")
    request = Request(cluster.url, key, "PUT", f"{bucket.path}/b")
    request.headers["x-amz-copy-source"] = f"{bucket.name}/a"
    assert request.send().status == 403


def test_a_wrong_signature_is_refused_before_the_body(cluster, bucket):
    request = Request(cluster.url, Key(cluster.key.id, "wrong"), "PUT", f"{bucket.path}/a")
    assert finish(request.begin(1 << 30)).status == 403


@pytest.mark.parametrize(("minutes", "status"), [(-20, 403), (-10, 200), (10, 200), (20, 403)])
def test_clocks_may_differ_by_15_minutes(cluster, minutes, status):
    assert (
        Request(cluster.url, cluster.key, "GET", "/", clock=timedelta(minutes=minutes)).send().status
        == status
    )
