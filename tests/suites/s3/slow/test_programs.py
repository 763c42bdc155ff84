"""Programs of Debian and of PyPI, with the manual and with one file of FILE_MIB."""

import os
import sys
from pathlib import Path

import pytest

from programs import PYPI
from sdk import MIB, setting

DEBIAN = Path("/usr/bin")
ORIGINS = pytest.mark.parametrize("origin", [DEBIAN, PYPI], ids=["Debian", "PyPI"])


@pytest.fixture(params=["manual", "large file"])
def run(request, cluster, shell, bucket, rng):
    """Runs a line, which must not warn."""

    def run(line):
        said = shell(line)
        print(f"$ {line}\n{said[-400:]}")
        assert not [word for word in ("warning:", "error", "corrupt", "retrying") if word in said.lower()], (
            said[-4000:]
        )
        return said

    (shell.directory / "docs/a b+c%20&ä.txt").write_text("odd name")
    (shell.directory / "docs/empty").touch()
    if request.param == "large file":
        with (shell.directory / "docs/large").open("wb") as file:
            for _ in range(setting("FILE_MIB", 2048)):
                file.write(rng.randbytes(MIB))
            # Later, this would compete with the servers for the disk, which they could take for stalled.
            os.fsync(file)
    yield run
    for key in bucket.listing():
        bucket.delete(key)


@ORIGINS
def test_aws(shell, run, origin):
    shell.use_aws(origin)
    run("aws --version")
    run(
        "aws s3 sync --quiet docs s3://$bucket/docs; aws s3 sync --quiet s3://$bucket/docs back; diff -r docs back"
    )
    assert run("aws s3 sync docs s3://$bucket/docs") == ""
    run('curl -sf "$(aws s3 presign s3://$bucket/docs/cli.md)" | cmp - docs/cli.md')
    run("rm -r back; aws s3 mv --quiet --recursive s3://$bucket/docs s3://$bucket/moved")
    run("aws s3 sync --quiet s3://$bucket/moved back; diff -r docs back")
    run("aws s3 rb --force s3://$bucket > /dev/null; aws s3 mb s3://$bucket")


def test_rclone(shell, run):
    shell.env["remote"] = (
        f":s3,provider=Other,env_auth,endpoint='{shell.env['AWS_ENDPOINT_URL']}':{shell.env['bucket']}"
    )
    shell.define(
        "rclone", DEBIAN / "rclone", "--config", "/dev/null", "--retries", "1", "--low-level-retries", "1"
    )
    said = run('rclone sync docs "$remote/a"; rclone check docs "$remote/a"')
    assert " 0 differences found" in said and "could not be checked" not in said
    # It copies each object onto itself.
    assert "Updated modification time" in run(
        'find docs -type f -exec touch {} +; rclone -v sync docs "$remote/a"'
    )
    assert "nothing to transfer" in run('rclone -v sync docs "$remote/a"')
    run('rclone move "$remote/a" "$remote/b"; rclone sync "$remote/b" back; diff -r docs back')


def test_restic(shell, run):
    repository = f"s3:{shell.env['AWS_ENDPOINT_URL']}/{shell.env['bucket']}/restic"
    shell.env.update(RESTIC_PASSWORD="x", RESTIC_REPOSITORY=repository)
    shell.define("restic", DEBIAN / "restic", "--quiet")
    run("restic init; restic backup docs; rm docs/cli.md; restic backup docs")
    run("restic forget --keep-last 1 --prune --max-unused 0; restic check --read-data")
    run("restic restore latest --target r; diff -r docs r/docs")


@ORIGINS
def test_s3cmd(cluster, shell, run, origin):
    host = cluster.url.removeprefix("http://")
    keys = f"access_key = {cluster.key.id}\nsecret_key = {cluster.key.secret}\n"
    (shell.directory / "s3cfg").write_text(f"[default]\n{keys}")
    shell.define(
        "s3cmd", origin / "s3cmd", "-c", "s3cfg", f"--host={host}", f"--host-bucket={host}", "--no-ssl"
    )
    run("s3cmd --version")
    assert "upload:" in run("s3cmd sync docs/ s3://$bucket/s3cmd/")
    assert "upload:" not in run("s3cmd sync docs/ s3://$bucket/s3cmd/")
    run("mkdir back; s3cmd sync s3://$bucket/s3cmd/ back/; diff -r docs back")
    run("s3cmd info s3://$bucket/s3cmd/cli.md; s3cmd mv s3://$bucket/s3cmd/cli.md s3://$bucket/moved")
    run("s3cmd del --recursive --force s3://$bucket")
    assert run("s3cmd ls s3://$bucket") == ""


ROUND_TRIP = """
import os, pathlib, urllib.request, boto3
print(boto3.__version__)
s3, bucket = boto3.client("s3", endpoint_url=os.environ["AWS_ENDPOINT_URL"]), os.environ["bucket"]
for path in pathlib.Path("docs").rglob("*"):
    if path.is_file():
        s3.upload_file(str(path), bucket, str(path))
for page in s3.get_paginator("list_objects").paginate(Bucket=bucket, MaxKeys=7):
    for item in page["Contents"]:
        path = pathlib.Path("back", item["Key"])
        path.parent.mkdir(parents=True, exist_ok=True)
        s3.download_file(bucket, item["Key"], str(path))
url = s3.generate_presigned_url("get_object", {"Bucket": bucket, "Key": "docs/cli.md"})
assert urllib.request.urlopen(url).read() == pathlib.Path("docs/cli.md").read_bytes()
"""


@pytest.mark.parametrize("python", [DEBIAN / "python3", sys.executable], ids=["Debian", "PyPI"])
def test_boto3_with_its_defaults(shell, run, python):
    (shell.directory / "round_trip.py").write_text(ROUND_TRIP)
    run(f"'{python}' round_trip.py; diff -r docs back/docs")
