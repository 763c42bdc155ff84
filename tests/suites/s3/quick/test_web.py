"""Web applications: pages of other origins, public objects, and pages that were uploaded."""

from types import SimpleNamespace

import pytest
from harness.wire import fetch

from browser import Site
from sdk import MIB, Bucket, connect, refused


@pytest.fixture(scope="module")
def web(cluster, s3):
    """A gateway that allows the origin of a site, and has the public directories `site/pub` and `logos`."""
    site = Site()
    cluster.run("mkdir", "-p", "/site/pub", "/logos", "/closed")
    cluster.add_key("site-public", "/site/pub")
    logos = cluster.add_key("logos-public", "/logos", "--read-only")
    url = cluster.start_gateway("--cors", site.origin, "--public", "site-public", "--public", logos.id).url
    bucket = Bucket(connect(url, cluster.key, signature_version="s3v4"), "site")
    yield SimpleNamespace(site=site, url=url, bucket=bucket)
    site.close()


UPLOADS = """
    const data = "x".repeat(given.length), done = {};
    const put = await fetch(given.put, {method: "PUT", body: data, headers: {"content-type": "text/x-note"}});
    done.put = [put.status, put.headers.get("etag")];
    const post = async ({url, fields}, data) => {
        const form = new FormData();
        Object.entries(fields).forEach(([name, value]) => form.append(name, value));
        form.append("file", new Blob([data]), "née.txt");
        return (await fetch(url, {method: "POST", body: form})).status;
    };
    done.forms = [await post(given.form, data), await post(given.small_form, data)];
    done.same = await Promise.all(given.gets.map(async url => await (await fetch(url)).text() == data));
    done.unsigned = (await fetch(given.private)).status;
    done.without_cors = await fetch(given.without_cors).then(answer => answer.status, error => error.name);
    return done;
"""


def test_a_page_of_another_origin_uploads_and_fetches(web, s3, tmp_path):
    bucket, length = web.bucket, MIB + 1

    def form(key, most):
        return bucket.generate_presigned_post(Key=key, Conditions=[["content-length-range", 0, most]])

    done = web.site.run(
        UPLOADS,
        tmp_path,
        length=length,
        put=bucket.presign("put_object", "up/put", ContentType="text/x-note"),
        form=form("up/${filename}", length),
        small_form=form("up/too large", length - 1),
        gets=[bucket.presign("get_object", key) for key in ("up/put", "up/née.txt")],
        private=f"{web.url}/site/up/put",
        without_cors=bucket.through(s3).presign("get_object", "up/put"),
    )
    assert done == {
        "put": [200, bucket.head("up/put")["ETag"]],
        "forms": [204, 400],
        "same": [True, True],
        "unsigned": 403,
        "without_cors": "TypeError",
    }
    assert bucket.listing(Prefix="up/") == ["up/née.txt", "up/put"]


PROBES = """
    const attempt = async action => { try { await action(); return "allowed"; } catch { return "refused"; } };
    const frame = document.body.appendChild(document.createElement("iframe"));
    await new Promise(loaded => { frame.onload = loaded; frame.src = "/logos/a.txt"; });
    return {
        origin: self.origin,
        cookies: await attempt(() => document.cookie),
        storage: await attempt(() => localStorage.length),
        fetch: await attempt(() => fetch("/logos/a.txt")),
        frame: await attempt(() => frame.contentWindow.document.body),
        other_port: await attempt(() => fetch(given.other_port)),
    };
"""


@pytest.mark.parametrize("is_signed", [False, True])
def test_an_uploaded_page_has_the_rights_of_no_bucket_or_other_service(web, tmp_path, is_signed):
    Bucket(web.bucket.client, "logos").put("a.txt", b"of another bucket")
    web.bucket.put("pub/page.html", web.site.page(PROBES, other_port=web.site.origin))
    url = web.bucket.presign("get_object", "pub/page.html") if is_signed else f"{web.url}/site/pub/page.html"
    refusals = dict.fromkeys(["cookies", "storage", "fetch", "frame", "other_port"], "refused")
    assert web.site.visit(url, tmp_path) == {"origin": "null", **refusals}


def test_the_sandbox_follows_the_type_that_the_browser_gets(bucket):
    def is_confined(**more):
        headers = fetch("GET", bucket.presign("get_object", "a.pdf", **more)).headers
        assert headers["x-content-type-options"] == "nosniff"
        return "content-security-policy" in headers

    bucket.put("a.pdf", b"<script></script>")
    assert not is_confined() and is_confined(ResponseContentType="text/html")


def test_other_origins_are_told_about_the_option(web, cluster):
    for url, origin in ((web.url, "http://other.test"), (cluster.url, web.site.origin)):
        answer = fetch(
            "OPTIONS", f"{url}/site/a", b"", {"origin": origin, "access-control-request-method": "PUT"}
        )
        assert answer.status == 403 and b"--cors" in answer.body
        assert "access-control-allow-origin" not in answer.headers
    assert web.bucket.get_bucket_cors()["CORSRules"][0]["AllowedOrigins"] == [web.site.origin]
    with refused(501, saying="--cors"):
        web.bucket.delete_bucket_cors()


def test_an_unsigned_request_reads_public_objects_and_nothing_beside_them(web, cluster):
    for key in ("pub/a", "pub/gone", "public", "beside"):
        web.bucket.put(key, b"data")
    Bucket(web.bucket.client, "logos").put("b", b"data")
    Bucket(web.bucket.client, "closed").put("a", b"data")
    cluster.run("ln", "-s", "../beside", "/site/pub/link")
    cluster.run("snapshot", "create", "/site/pub", "old")
    web.bucket.delete("pub/gone")

    def status(method, path):
        return fetch(method, web.url + path).status

    assert [fetch("GET", web.url + path).body for path in ("/site/pub/a?v=1", "/logos/b")] == [b"data"] * 2
    assert fetch("GET", f"{web.url}/site/pub/a", headers={"range": "bytes=1-2"}).body == b"at"
    assert [status("HEAD", f"/site/pub/{name}") for name in ("a", "gone", "link")] == [200, 404, 404]
    outside = ["/site/beside", "/site/public", "/site/none", "/closed/a", "/none/a"]
    others = ["/", "/logos", "/site?prefix=pub/", "/site/pub/a?tagging", "/site/pub/.snapshot/old/gone"]
    answers = [fetch("GET", web.url + path) for path in outside + others]
    # No answer tells what exists.
    assert len({answer.body.split(b"<RequestId>")[0] for answer in answers}) == 1
    assert {answer.status for answer in answers} == {403}
    for path in (
        "/site/pub/../beside",
        "/site/pub/%2e%2e/beside",
        "/site/pub/a?response-content-type=text/html",
    ):
        assert status("GET", path) == 400
    assert {status(method, "/site/pub/a") for method in ("PUT", "DELETE", "POST")} == {403}
    assert web.bucket.get("pub/a") == b"data"
    assert fetch("GET", f"{cluster.url}/site/pub/a").status == 403


def test_acls_are_accepted_only_where_they_are_true(web):
    bucket = web.bucket
    bucket.put("pub/acl", ACL="public-read")
    bucket.put("acl", ACL="private")
    bucket.put_object_acl(Key="pub/acl", ACL="public-read")
    for key, permissions in (("pub/acl", ["FULL_CONTROL", "READ"]), ("acl", ["FULL_CONTROL"])):
        acl = bucket.get_object_acl(Key=key)
        assert [grant["Permission"] for grant in acl["Grants"]] == permissions
        bucket.put_object_acl(Key=key, AccessControlPolicy={"Grants": acl["Grants"], "Owner": acl["Owner"]})
    assert bucket.get_bucket_policy_status()["PolicyStatus"]["IsPublic"]
    assert not Bucket(bucket.client, "closed").get_bucket_policy_status()["PolicyStatus"]["IsPublic"]
    for untrue in (
        lambda: bucket.put("acl", ACL="public-read"),
        lambda: bucket.put_object_acl(Key="pub/acl", ACL="private"),
        lambda: bucket.put_bucket_acl(ACL="public-read"),
        bucket.delete_bucket_policy,
    ):
        with refused(501, saying="--public"):
            untrue()


def test_a_removed_public_key_is_not_followed_by_one_of_the_same_name_and_id(cluster, bucket):
    bucket.put("a", b"x")
    key = cluster.add_key("once-public", bucket.path)
    url = cluster.start_gateway("--public", "once-public").url
    assert fetch("GET", f"{url}{bucket.path}/a").status == 200
    cluster.run("admin", "client", "remove", "once-public")
    cluster.run("admin", "client", "add", "once-public", "--s3", "--path", "/", "--from", "once-public.env")
    # An unknown ID makes the gateway fetch the S3 keys at once.
    bucket.through(connect(url, cluster.add_key("after-public", bucket.path))).get("a")
    assert bucket.through(connect(url, key)).get("a") == b"x"
    assert fetch("GET", f"{url}{bucket.path}/a").status == 403


def test_a_gateway_does_not_start_with_an_unknown_public_key(cluster):
    done = cluster.attempt(
        "--cluster", "c/gateway/credential.toml", "s3", "--listen", "127.0.0.1:0", "--public", "no"
    )
    assert done.returncode == 1 and b"no S3 key with this name" in done.stderr
