"""Uploads by forms."""

import base64
from contextlib import ExitStack, closing
from xml.etree import ElementTree

import pytest
from harness.wire import begin, fetch

from sdk import MIB, connect, etag_of

HEADERS = {"content-type": "multipart/form-data; boundary=edge"}


def encoded(fields, data):
    def part(name, value):
        return f'--edge\r\ncontent-disposition: form-data; name="{name}"\r\n\r\n'.encode() + value + b"\r\n"

    parts = [part(name, value.encode()) for name, value in fields.items() if value is not None]
    return b"".join(parts) + part("file", data) + b"--edge--\r\n"


def post(form, data=b"data", **changed):
    return fetch("POST", form["url"], encoded(form["fields"] | changed, data), HEADERS)


def form_for(bucket, key, fields, *conditions, **more):
    exact = [{name: value} for name, value in fields.items()]
    return bucket.generate_presigned_post(Key=key, Fields=fields, Conditions=[*exact, *conditions], **more)


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_a_form_stores_its_file_with_metadata_and_tags(cluster, bucket, rng, version):
    signer = bucket.through(connect(cluster.url, cluster.key, signature_version=version))
    tagging = "<Tagging><TagSet><Tag><Key>k</Key><Value>a&amp;b</Value></Tag></TagSet></Tagging>"
    form = form_for(signer, "a", {"Content-Type": "a/b", "x-amz-meta-by": "me", "tagging": tagging})
    for data in (b"", rng.randbytes(3 * MIB + 1)):
        answer = post(form, data)
        assert (answer.status, answer.headers["etag"], bucket.get("a")) == (204, etag_of(data), data)
    assert (bucket.head("a")["ContentType"], bucket.head("a")["Metadata"]) == ("a/b", {"by": "me"})
    assert bucket.get_object_tagging(Key="a")["TagSet"] == [{"Key": "k", "Value": "a&b"}]
    longer = base64.b64encode(base64.b64decode(form["fields"]["policy"]) + b" ").decode()
    assert post(form, policy=longer).refusal == (403, "SignatureDoesNotMatch")


def test_a_form_chooses_its_answer(cluster, bucket):
    answer = post(form_for(bucket, "a b", {"success_action_status": "201"}))
    assert answer.status == 201
    assert ElementTree.fromstring(answer.body).findtext("Location") == f"{cluster.url}{bucket.path}/a%20b"
    answer = post(form_for(bucket, "a", {"success_action_redirect": "http://app.test/?x=1"}))
    assert answer.status == 303
    assert answer.headers["location"].startswith(f"http://app.test/?x=1&bucket={bucket.name}&key=a&etag=")


def test_a_form_that_breaks_its_policy_or_its_rights_stores_nothing(cluster, bucket):
    cluster.run("mkdir", "-p", f"{bucket.path}/own", f"{bucket.path}-other")
    form = form_for(bucket, "up/${filename}", {}, ["content-length-range", 2, 2 * MIB])
    form["fields"]["key"] = "up/a"

    def signed_by(name, *options):
        key = cluster.add_key(name, f"{bucket.path}/own", *options)
        return bucket.through(connect(cluster.url, key))

    denied = (403, "AccessDenied")
    for answer, refusal in [
        (post(form, bytes(2 * MIB + 1)), (400, "EntityTooLarge")),
        (post(form, b"x"), (400, "EntityTooSmall")),
        (post(form, key="down/a"), denied),
        (post(form, key="up/../a"), (400, "InvalidArgument")),
        (post(form, key="up/.cairn-uploads/a"), (400, "InvalidArgument")),
        (post(form, **{"content-type": "text/html"}), denied),
        (post(form, **{"policy": None, "x-amz-signature": None}), denied),
        (post(form, **{"x-ignore-a": "x" * 40_000}), (400, "MaxPostPreDataLengthExceededError")),
        (post(form | {"url": f"{form['url']}-other"}), denied),
        (post(form_for(bucket, "a", {}, ExpiresIn=-60)), denied),
        (post(form_for(bucket, "a", {"acl": "public-read"})), (501, "NotImplemented")),
        (post(form_for(bucket, "a", {"x-amz-checksum-crc32": "AAAAAA=="})), (400, "BadDigest")),
        (post(form_for(signed_by("form-limited"), "beside", {})), denied),
        (post(form_for(signed_by("form-reader", "--read-only"), "own/a", {})), denied),
        (
            fetch("POST", form["url"], encoded(form["fields"], b"data")[:-9], HEADERS),
            (400, "MalformedPOSTRequest"),
        ),
    ]:
        assert answer.refusal == refusal, answer.body
    assert bucket.listing() == ["own/"] and not cluster.json("ls", f"{bucket.path}-other")
    # Headers are not signed, so they must have no effect.
    unsigned = {"x-amz-meta-a": "1", "content-disposition": "inline"}
    assert fetch("POST", form["url"], encoded(form["fields"], b"data"), HEADERS | unsigned).status == 204
    assert bucket.head("up/a")["Metadata"] == {} and "ContentDisposition" not in bucket.head("up/a")


def test_forms_that_never_get_to_their_signature_keep_nobody_out(cluster, second_gateway, twin):
    with ExitStack() as connections:
        for _ in range(700):
            slow = begin("POST", second_gateway.url + twin.path, HEADERS | {"content-length": str(1 << 30)})
            connections.enter_context(closing(slow)).send(b"--edge\r\n")
        twin.put("signed", bytes(2 * MIB))
        assert post(form_for(twin, "posted", {})).status == 204
