"""Options and operation of `cairn s3`."""

import socket
import ssl
import subprocess
import tomllib
from contextlib import ExitStack, closing

import pytest
from harness import PATIENCE, until
from harness.wire import Request, fetch, finish

from checksums import content_md5
from sdk import MIB, Bucket, connect


def make_certificate(directory):
    """Writes `s3.pem` and `s3.key`, each at once."""
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=gateway"
    names = "-addext subjectAltName=IP:127.0.0.1 -out new.pem -keyout new.key"
    subprocess.run(f"{command} {names}".split(), cwd=directory, check=True, capture_output=True)
    return [(directory / f"new.{kind}").rename(directory / f"s3.{kind}") for kind in ("pem", "key")]


def port_of(url):
    return int(url.rsplit(":", 1)[1])


def begin_put(url, key, bucket):
    """Returns when the gateway waits for the four bytes of `a`."""
    connection = Request(url, key, "PUT", f"{bucket.path}/a", {"expect": "100-continue"}).begin(4)
    assert connection.sock.recv(100, socket.MSG_PEEK).startswith(b"HTTP/1.1 100")
    return connection


def test_tls_with_a_certificate_that_is_renewed(cluster, bucket, tmp_path, rng):
    certificate, key = make_certificate(tmp_path)
    url = cluster.start_gateway("--cert", certificate, "--key", key).url
    assert url.startswith("https://")
    secure, data = bucket.through(connect(url, cluster.key, str(certificate))), rng.randbytes(2 * MIB + 1)
    # With TLS, boto3 sends chunks and a trailing checksum.
    secure.put("a", data)
    assert secure.get("a") == data and "ContentEncoding" not in secure.head("a")
    make_certificate(tmp_path)
    address = ("127.0.0.1", port_of(url))
    until("the new certificate", lambda: ssl.get_server_certificate(address) == certificate.read_text())


def test_tls_1_2_is_for_s3_clients_and_not_for_the_cluster(cluster, tmp_path):
    def version(port, most):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode, context.maximum_version = False, ssl.CERT_NONE, most
        with context.wrap_socket(socket.create_connection(("127.0.0.1", port), PATIENCE)) as connection:
            return connection.version()

    certificate, key = make_certificate(tmp_path)
    gateway = port_of(cluster.start_gateway("--cert", certificate, "--key", key).url)
    master = port_of(tomllib.loads((cluster.dir / "m1/config.toml").read_text())["listen"])
    assert version(gateway, ssl.TLSVersion.TLSv1_2) == "TLSv1.2"
    assert version(gateway, ssl.TLSVersion.TLSv1_3) == version(master, ssl.TLSVersion.TLSv1_3) == "TLSv1.3"
    with pytest.raises((ssl.SSLError, ConnectionError)):
        version(master, ssl.TLSVersion.TLSv1_2)


def test_a_bucket_can_be_named_in_the_host(cluster, second_gateway, bucket):
    def request(method, path):
        host = {"host": f"{bucket.name}.s3.test:{port_of(second_gateway.url)}"}
        return Request(second_gateway.url, cluster.key, method, path, host)

    assert request("PUT", "/a/b").send(b"x").status == 200
    assert bucket.get("a/b") == b"x" and b"<Key>a/b</Key>" in request("GET", "/").send().body


def test_deletes_are_final_without_the_option_for_the_trash(cluster, bucket):
    cluster.run("mkdir", f"{bucket.path}/inner")
    url = cluster.start_gateway("--trash", "--root", bucket.path).url
    inner = Bucket(connect(url, cluster.key), "inner")
    for key in ("final", "kept"):
        inner.put(key, b"x")
    bucket.delete("inner/final")
    inner.delete("kept")
    assert cluster.attempt("undelete", f"{bucket.path}/inner/final").returncode == 1
    cluster.run("undelete", f"{bucket.path}/inner/kept")
    assert inner.get("kept") == b"x"


def test_the_log_has_no_secrets_of_urls(cluster, second_gateway, bucket):
    bucket.put("logged", b"x")
    url = bucket.through(connect(second_gateway.url, cluster.key, signature_version="s3v4")).presign(
        "get_object", "logged"
    )
    assert fetch("GET", url).status == 200
    until("a line in the log", lambda: "logged" in second_gateway.log.read_text())
    log = second_gateway.log.read_text()
    assert url.split("X-Amz-Signature=")[1][:64] not in log and cluster.key.secret not in log


def test_a_gateway_that_is_stopped_ends_its_requests(cluster, bucket):
    def is_closed():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port_of(gateway.url))) != 0

    gateway = cluster.start_gateway()
    connection = begin_put(gateway.url, cluster.key, bucket)
    gateway.process.terminate()
    until("the end of new connections", is_closed)
    assert finish(connection, b"data").status == 200
    assert gateway.process.wait(PATIENCE) == 0 and bucket.get("a") == b"data"


@pytest.mark.parametrize("body", [b"", b"<Delete>", b"\xff\xfe", b"<Delete><Object/></Delete>"])
def test_bad_xml_is_refused(cluster, bucket, body):
    request = Request(
        cluster.url, cluster.key, "POST", bucket.path, {"content-md5": content_md5(body)}, {"delete": ""}
    )
    assert request.send(body).refusal == (400, "MalformedXML")


def test_more_than_512_requests_at_once_are_told_to_slow_down(cluster, bucket):
    def status():
        return Request(url, cluster.key, "HEAD", bucket.path).send().status

    url = cluster.start_gateway().url
    with ExitStack() as connections:
        for _ in range(512):
            connections.enter_context(closing(begin_put(url, cluster.key, bucket)))
        assert Request(url, cluster.key, "GET", bucket.path).send().refusal == (503, "SlowDown")
    until("a request that is served", lambda: status() == 200)
