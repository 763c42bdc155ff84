"""The system calls of `rights.py`. A file consists of records, which are lines with rising numbers."""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from programs import libc
from rights_model import ROOT, Acl, User

ACL_ATTRIBUTE = "system.posix_acl_access"


@contextmanager
def acting_as(user: User) -> Iterator[None]:
    """Linux also takes root's capabilities for files away for this time."""
    libc.setfsgid(user.gid)
    libc.setfsuid(user.uid)
    try:
        yield
    finally:
        libc.setfsuid(ROOT.uid)
        libc.setfsgid(ROOT.gid)


def line_of(record: int) -> str:
    return f"{record:07}\n"


def read_as(user: User, path: str) -> list[int] | None:
    with acting_as(user), suppress(PermissionError), open(path) as file:
        return [int(line) for line in file]
    return None


def open_as(user: User, path: str, flags: int) -> int | None:
    with acting_as(user), suppress(PermissionError):
        return os.open(path, flags)
    return None


def may_read(user: User, path: str) -> bool:
    with acting_as(user):
        return os.access(path, os.R_OK, effective_ids=True)


def write_as(user: User, descriptor: int, record: int) -> None:
    with acting_as(user):
        os.pwrite(descriptor, line_of(record).encode(), 0)


def truncate_as(user: User, descriptor: int) -> None:
    with acting_as(user):
        os.ftruncate(descriptor, 0)


def chmod(path: str, mode: str) -> None:
    os.chmod(path, int(mode, 8))


def set_acl(path: str, acl: Acl, mode: str) -> None:
    os.setxattr(path, ACL_ATTRIBUTE, acl.encode(int(mode, 8)))


def is_set_user_id(path: str) -> bool:
    return bool(os.stat(path).st_mode & stat.S_ISUID)


def list_long(path: str) -> None:
    for entry in os.scandir(path):
        entry.stat()
