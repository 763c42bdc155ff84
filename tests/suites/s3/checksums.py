"""The checksums of S3, as headers have them. The CRCs that Python lacks suit small data only."""

import base64
import hashlib
import zlib
from collections.abc import Callable


def reflected_crc(polynomial: int, length: int, data: bytes) -> bytes:
    ones = (1 << 8 * length) - 1
    crc = ones
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (polynomial if crc & 1 else 0)
    return (crc ^ ones).to_bytes(length, "big")


ALGORITHMS: dict[str, Callable[[bytes], bytes]] = {
    "crc32": lambda data: zlib.crc32(data).to_bytes(4, "big"),
    "crc32c": lambda data: reflected_crc(0x82F63B78, 4, data),
    "crc64nvme": lambda data: reflected_crc(0x9A6C9329AC4BC9B5, 8, data),
    "sha1": lambda data: hashlib.sha1(data).digest(),
    "sha256": lambda data: hashlib.sha256(data).digest(),
}


def checksum(algorithm: str, data: bytes) -> str:
    return base64.b64encode(ALGORITHMS[algorithm](data)).decode()


def content_md5(data: bytes) -> str:
    return base64.b64encode(hashlib.md5(data).digest()).decode()
