"""The command `mc` of MinIO."""

import os


def test_mirror_with_attributes_there_and_back(cluster, shell):
    shell.define("mc", os.environ["MINIO_CLIENT"], "--quiet")
    shell.env["MC_HOST_cairn"] = cluster.url.replace("//", f"//{cluster.key.id}:{cluster.key.secret}@")
    shell("chmod 600 docs/s3.md; touch -d 2020-01-01 docs/s3.md")
    # It ends with status 0 even if it has copied nothing.
    shell("mc mirror -a docs cairn/$bucket/docs; mc mirror -a cairn/$bucket/docs back; diff -r docs back")
    assert shell("stat -c '%a %Y' back/s3.md") == shell("stat -c '%a %Y' docs/s3.md")
    shell("mc tag set cairn/$bucket/docs/s3.md k=value; mc tag list cairn/$bucket/docs/s3.md | grep value")
