# mypy: disable-error-code="import-untyped"
"""Buckets through boto3, which repeats nothing here: each answer of a gateway reaches the test."""

import hashlib
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from threading import Barrier
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError
from harness import PATIENCE, Key

MIB = 1 << 20
# The least size of each part but the last.
PART_BYTES = 5 * MIB


def connect(url: str, key: Key, authority: str | None = None, **config: Any) -> Any:
    assert url.split("://")[1].startswith("127.0.0.1:"), url
    defaults = {
        "retries": {"total_max_attempts": 1},
        "read_timeout": PATIENCE,
        "max_pool_connections": 32,
        "s3": {"addressing_style": "path"},
        "region_name": "us-east-1",
    }
    return boto3.client(
        "s3",
        endpoint_url=url,
        aws_access_key_id=key.id,
        aws_secret_access_key=key.secret,
        verify=authority,
        config=Config(**(defaults | config)),
    )


class Bucket:
    """Has short forms of the common calls, and all methods of boto3 without the argument `Bucket`."""

    def __init__(self, client: Any, name: str) -> None:
        self.client = client
        self.name = name
        self.path = f"/{name}"

    def __getattr__(self, method: str) -> Any:
        return partial(getattr(self.client, method), Bucket=self.name)

    def through(self, client: Any) -> "Bucket":
        return Bucket(client, self.name)

    def put(self, key: str, data: bytes = b"", **more: Any) -> str:
        """Returns the ETag."""
        return str(self.put_object(Key=key, Body=data, **more)["ETag"])

    def get(self, key: str, **more: Any) -> bytes:
        return bytes(self.get_object(Key=key, **more)["Body"].read())

    def head(self, key: str, **more: Any) -> Any:
        return self.head_object(Key=key, **more)

    def delete(self, key: str, **more: Any) -> Any:
        return self.delete_object(Key=key, **more)

    def copy(self, source: str, key: str, **more: Any) -> Any:
        return self.copy_object(Key=key, CopySource={"Bucket": self.name, "Key": source}, **more)

    def pages(self, method: str = "list_objects_v2", **more: Any) -> Iterator[list[str]]:
        """The keys and common prefixes of each page. Each of both lists must be in order."""
        for page in self.client.get_paginator(method).paginate(Bucket=self.name, **more):
            keys = [item["Key"] for item in page.get("Contents", [])]
            prefixes = [item["Prefix"] for item in page.get("CommonPrefixes", [])]
            assert keys == sorted(keys) and prefixes == sorted(prefixes)
            yield sorted(keys + prefixes)

    def listing(self, method: str = "list_objects_v2", **more: Any) -> list[str]:
        return [key for page in self.pages(method, **more) for key in page]

    def presign(self, method: str, key: str, seconds: int = 3600, **more: Any) -> str:
        return str(
            self.client.generate_presigned_url(method, {"Bucket": self.name, "Key": key, **more}, seconds)
        )


class Upload:
    """An upload in parts."""

    def __init__(self, bucket: Bucket, key: str, **more: Any) -> None:
        self.bucket = bucket
        self.id = bucket.create_multipart_upload(Key=key, **more)["UploadId"]
        self.names = {"Key": key, "UploadId": self.id}

    def part(self, number: int, data: bytes, **more: Any) -> dict[str, Any]:
        """Returns the entry for the list of `complete`."""
        answer = self.bucket.upload_part(PartNumber=number, Body=data, **self.names, **more)
        return {"PartNumber": number, "ETag": answer["ETag"]}

    def complete(self, parts: list[dict[str, Any]], through: Bucket | None = None, **more: Any) -> str:
        """Returns the ETag."""
        complete = (through or self.bucket).complete_multipart_upload
        return str(complete(MultipartUpload={"Parts": parts}, **self.names, **more)["ETag"])


def etag_of(data: bytes) -> str:
    return f'"{hashlib.md5(data).hexdigest()}"'


def etag_of_parts(*parts: bytes) -> str:
    digests = b"".join(hashlib.md5(part).digest() for part in parts)
    return f'"{hashlib.md5(digests).hexdigest()}-{len(parts)}"'


def status_of(call: Callable[[], object]) -> int:
    """The status of a refusal, or 200."""
    try:
        call()
    except ClientError as error:
        return int(error.response["ResponseMetadata"]["HTTPStatusCode"])
    return 200


@contextmanager
def refused(status: int, code: str | None = None, saying: str = "") -> Iterator[None]:
    try:
        yield
    except ClientError as error:
        assert error.response["ResponseMetadata"]["HTTPStatusCode"] == status, error
        assert code in (None, error.response["Error"]["Code"]), error
        assert saying in error.response["Error"].get("Message", ""), error
    else:
        raise AssertionError(f"succeeded, but {status} was expected")


def at_once(*calls: Callable[[], Any]) -> list[Any]:
    """Runs each call in a thread of its own, and returns the results."""
    barrier = Barrier(len(calls))

    def run(call: Callable[[], Any]) -> Any:
        barrier.wait()
        return call()

    with ThreadPoolExecutor(len(calls)) as pool:
        return list(pool.map(run, calls))


def setting(name: str, default: int) -> int:
    return int(os.environ.get(name, default))
