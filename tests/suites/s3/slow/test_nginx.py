"""The manual's caching proxy, and one that caches whatever it may."""

import re
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from sdk import Bucket, connect

MANUAL = Path(__file__).parents[4] / "docs/s3.md"


@pytest.fixture(scope="module")
def site(cluster):
    cluster.run("mkdir", "-p", "/proxied/pub")
    cluster.add_key("proxied-public", "/proxied/pub", "--read-only")
    url = cluster.start_gateway("--public", "proxied-public").url
    return url, Bucket(connect(url, cluster.key, signature_version="s3v4"), "proxied")


@contextmanager
def nginx(home, gateway, lines):
    """Yields a function that sends a request through the proxy, and returns the status and the body."""
    socket = home / "socket"
    lines = lines.replace("/var/cache/cairn", "cache").replace("listen 80", f"listen unix:{socket}")
    lines = lines.replace("http://10.0.0.5:9000", gateway)
    paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    head = "daemon off; master_process off; pid pid; events {}"
    (home / "conf").write_text(f"{head} http {{ access_log off; {paths} {lines} }}")
    server = subprocess.Popen(["/usr/sbin/nginx", "-e", home / "log", "-p", home, "-c", "conf"])

    def curl(url, *options):
        command = ["curl", "-s", "--unix-socket", socket, "-w", "%{http_code}", *options, url]
        answer = subprocess.run(command, capture_output=True, text=True, check=False).stdout
        return int(answer[-3:]), answer[:-3]

    try:
        assert curl(gateway, "--retry", "6", "--retry-all-errors", "-o", "/dev/null")[0], (home / "log").read_text()
        yield curl
    finally:
        server.terminate()
        server.wait()


def manual():
    return re.search("```nginx\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1]


def signed(cluster):
    user = f"{cluster.key.id}:{cluster.key.secret}"
    return "--aws-sigv4", "aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-u", user


def test_the_proxy_of_the_manual_caches_public_objects_and_refuses_all_else(cluster, site, tmp_path):
    url, bucket = site
    for key in ("pub/logo", "private"):
        bucket.put_object(Key=key, Body=b"first")
    with nginx(tmp_path, url, manual()) as curl:
        assert curl(f"{url}/proxied/pub/logo") == (200, "first")
        bucket.put_object(Key="pub/logo", Body=b"second")
        assert curl(f"{url}/proxied/pub/logo") == (200, "first")
        assert curl(f"{url}/proxied/pub/logo", "-r", "1-2") == (206, "ir")
        private = f"{url}/proxied/private"
        requests = [(private, *signed(cluster)), (bucket.presign("get_object", "private"),), (private,)]
        for request in [*requests, (f"{url}/proxied/pub/logo", "-X", "DELETE")]:
            assert curl(*request)[0] == 403, request


def test_a_careless_proxy_keeps_no_answer_to_a_signed_request(cluster, site, tmp_path):
    url, bucket = site
    lines = re.sub(r"if \(.*", "proxy_set_header Host $http_host;", manual(), count=1)
    bucket.put_object(Key="secret", Body=b"salaries", CacheControl="max-age=600")
    with nginx(tmp_path, url, re.sub(r"if \(.*", "", lines)) as curl:
        presigned = bucket.presign("get_object", "secret")
        assert curl(f"{url}/proxied/secret", *signed(cluster)) == curl(presigned) == (200, "salaries")
        assert curl(f"{url}/proxied/secret")[0] == 403
        bucket.delete_object(Key="secret")
        assert curl(presigned)[0] == 404
