"""Reads and compares all that a copy must have of a directory. Holes count as zeros."""

import errno
import os
import stat
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from harness import require

MIB = 1 << 20
DIFFERENCES_SHOWN = 3


class Entry(NamedTuple):
    mode: str
    owner: tuple[int, int]
    modified_ns: int
    attributes: dict[str, bytes]
    # The first name of the same inode, by which hard links are compared.
    first_name: str
    content: str


Tree = dict[str, Entry]
# A file that a restore has brought back without its data.
UNREADABLE = Entry("", (0, 0), 0, {}, "", "unreadable")


def walk(top: Path) -> Iterator[Path]:
    """The order is fixed, and parents come first."""
    yield top
    for entry in sorted(os.scandir(top), key=lambda entry: entry.name):
        yield from walk(Path(entry)) if entry.is_dir(follow_symlinks=False) else [Path(entry)]


def content_of(path: Path, mode: int) -> str:
    if stat.S_ISLNK(mode):
        return os.readlink(path)
    if not stat.S_ISREG(mode):
        return ""
    data = path.read_bytes()
    return f"{len(data)} bytes with CRC {zlib.crc32(data):08x}"


def read_tree(top: Path) -> Tree:
    tree, first_names = Tree(), dict[int, str]()
    for path in walk(top):
        name = str(path.relative_to(top))
        try:
            status = path.lstat()
            first = first_names.setdefault(status.st_ino, name)
            tree[name] = tree.get(first) or Entry(
                stat.filemode(status.st_mode),
                (status.st_uid, status.st_gid),
                status.st_mtime_ns,
                {key: os.getxattr(path, key) for key in os.listxattr(path, follow_symlinks=False)},
                first,
                content_of(path, status.st_mode),
            )
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            tree[name] = UNREADABLE
    return tree


def is_readable(tree: Tree) -> bool:
    return UNREADABLE not in tree.values()


def require_equal(found: Tree, wanted: Tree, kind: str) -> None:
    names = [name for name in sorted(found | wanted) if found.get(name) != wanted.get(name)]
    lines = (f"\n  {name} is {found.get(name)}, not {wanted.get(name)}" for name in names[:DIFFERENCES_SHOWN])
    require(not names, kind, f"{len(names)} names differ" + "".join(lines))
