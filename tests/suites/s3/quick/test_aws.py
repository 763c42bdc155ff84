"""The command `aws` of PyPI."""

from programs import PYPI


def test_sync_there_and_back(shell, rng):
    shell.use_aws(PYPI)
    # Above 8 MiB, it sends parts and reads ranges.
    (shell.directory / "docs/large file").write_bytes(rng.randbytes(9 << 20))
    shell("aws s3 sync docs s3://$bucket/docs; aws s3 sync s3://$bucket/docs back; diff -r docs back")
    assert shell("aws s3 sync docs s3://$bucket/docs") == ""
    shell('curl -sf "$(aws s3 presign s3://$bucket/docs/cli.md)" | cmp - docs/cli.md')
