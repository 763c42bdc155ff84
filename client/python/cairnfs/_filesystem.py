"""The file system for fsspec."""

import os
import posixpath
import time
from collections.abc import Iterator
from datetime import datetime, timezone
from glob import has_magic
from typing import Any

from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from cairnfs._clients import client_of, find_cluster
from cairnfs._files import ReadFile, WriteFile
from cairnfs._native import Cluster, Stat

_MISSING = (FileNotFoundError, NotADirectoryError)


def _details(path: str, stat: Stat) -> dict[str, Any]:
    return {
        "name": path,
        "type": stat.kind,
        "size": stat.size,
        "mtime": stat.mtime_ns / 1e9,
        "mode": stat.mode,
        "uid": stat.uid,
        "gid": stat.gid,
        "ino": stat.ino,
    }


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, _MISSING):
        raise error


class CairnFileSystem(AbstractFileSystem):
    """The files of a Cairn cluster, as `cairn:///PATH`.

    Writes create missing directories. Deleted and replaced files go into the trash. Symbolic links are
    listed, but not followed. After a `TimeoutError` it is unknown whether a change was made.

    Parameters
    ----------
    cluster
        A credential file, a directory made by `cairn up`, or addresses of masters (`HOST:PORT,HOST:PORT`).
        The default is `CAIRN_CLUSTER`, and without that `./cairn-data`.
    timeout
        Seconds after which a request is given up. The default is 30.
    """

    protocol = "cairn"
    root_marker = "/"

    def __init__(
        self, cluster: str | os.PathLike[str] | None = None, timeout: float | None = None, **options: Any
    ) -> None:
        super().__init__(**options)
        self.cluster = find_cluster(cluster)
        self.timeout = timeout

    def _client(self) -> Cluster:
        return client_of(self.cluster, self.timeout)

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(one) for one in path]
        return posixpath.normpath("/" + super()._strip_protocol(path).lstrip("/"))

    def info(self, path: str, **kwargs: Any) -> dict[str, Any]:
        path = self._strip_protocol(path)
        return _details(path, self._client().stat(path))

    def ls(self, path: str, detail: bool = True, **kwargs: Any) -> list[Any]:
        path = self._strip_protocol(path)
        try:
            found = [
                _details(posixpath.join(path, name), stat) for name, stat in self._client().entries(path)
            ]
        except NotADirectoryError:
            found = [self.info(path)]
        return found if detail else [entry["name"] for entry in found]

    # fsspec's own versions of the next four take any error for a missing file, even a timeout.

    def exists(self, path: str, **kwargs: Any) -> bool:
        return self._kind(path) is not None

    def isdir(self, path: str) -> bool:
        return self._kind(path) == "directory"

    def isfile(self, path: str) -> bool:
        return self._kind(path) == "file"

    def walk(
        self,
        path: str,
        maxdepth: int | None = None,
        topdown: bool = True,
        on_error: Any = _raise_unless_missing,
        **kwargs: Any,
    ) -> Iterator[Any]:
        yield from super().walk(path, maxdepth, topdown, on_error, **kwargs)

    def _kind(self, path: str) -> str | None:
        try:
            return self._client().stat(self._strip_protocol(path)).kind
        except _MISSING:
            return None

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], timezone.utc)

    def touch(self, path: str, truncate: bool = True, **kwargs: Any) -> None:
        if truncate or not self.exists(path):
            self.pipe_file(path, b"")
        else:
            self._client().set_mtime(self._strip_protocol(path), time.time_ns())

    def mkdir(self, path: str, create_parents: bool = True, **kwargs: Any) -> None:
        path = self._strip_protocol(path)
        try:
            self._client().mkdir(path, parents=False)
        except FileNotFoundError:
            if not create_parents:
                raise
            self._client().mkdir(path, parents=True)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        if not exist_ok:
            self.mkdir(path)
        elif not self.isdir(path):
            self._client().mkdir(self._strip_protocol(path), parents=True)

    def rmdir(self, path: str) -> None:
        self._client().rmdir(self._strip_protocol(path))

    def rm_file(self, path: str) -> None:
        self._client().remove(self._strip_protocol(path), recursive=False)

    def rm(self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None) -> None:
        """Moves files into the trash. Without `maxdepth`, a directory goes at once with all that is in it."""
        if maxdepth is not None:
            super().rm(path, recursive, maxdepth)
            return
        for one in reversed(self.expand_path(path)):
            self._client().remove(one, recursive)

    def cp_file(self, path1: str, path2: str, **kwargs: Any) -> None:
        """Copies a file. Large chunks are copied by reference."""
        try:
            self._client().copy(self._strip_protocol(path1), self._strip_protocol(path2))
        except IsADirectoryError:
            if not self.isdir(path1):
                raise
            self.makedirs(path2, exist_ok=True)

    def mv(
        self,
        path1: str | list[str],
        path2: str | list[str],
        recursive: bool = False,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        """Renames files and whole directories, each of them atomically.

        They are moved into `path2` if that is a directory or ends with `/`, or if `path1` is a list or a
        pattern. Two lists are renamed pair by pair.
        """
        if maxdepth is not None:
            raise ValueError("mv renames whole directories, and takes no maxdepth")
        for source, target in self._renames(path1, path2):
            if source != target:
                self._rename(source, target)

    def _renames(self, sources: str | list[str], target: str | list[str]) -> list[tuple[str, str]]:
        if isinstance(target, list):
            if not isinstance(sources, list):
                raise TypeError("a list of targets needs a list of sources")
            return list(zip(self._strip_protocol(sources), self._strip_protocol(target), strict=True))
        to = self._strip_protocol(target)
        if isinstance(sources, list):
            return [pair for source in sources for pair in self._renames(source, to + "/")]
        source = self._strip_protocol(sources)
        if has_magic(source) and not self.exists(source):
            return self._renames_of_matches(source, to)
        is_into = str(target).endswith("/") or (source != to and self.isdir(to))
        return [(source, posixpath.join(to, posixpath.basename(source)) if is_into else to)]

    def _renames_of_matches(self, pattern: str, to: str) -> list[tuple[str, str]]:
        """Matches keep their paths below the fixed part of the pattern, so that no two get the same name."""
        base = pattern
        while has_magic(base):
            base = posixpath.dirname(base)
        matches = set(self.expand_path(pattern)) - {base}

        def moves_with_directory(path: str) -> bool:
            parent = posixpath.dirname(path)
            return parent != base and (parent in matches or moves_with_directory(parent))

        tops = sorted(path for path in matches if not moves_with_directory(path))
        return [(path, posixpath.join(to, posixpath.relpath(path, base))) for path in tops]

    def _rename(self, source: str, target: str) -> None:
        try:
            self._client().rename(source, target)
        except FileNotFoundError:
            if not self.exists(source):
                raise
            self.makedirs(self._parent(target), exist_ok=True)
            self._client().rename(source, target)

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any) -> bytes:
        [data] = self._client().read_ranges([(self._strip_protocol(path), start, end)])
        if isinstance(data, OSError):
            raise data
        return data

    def cat_ranges(
        self,
        paths: list[str],
        starts: list[int | None] | int | None,
        ends: list[int | None] | int | None,
        max_gap: int | None = None,
        on_error: str = "return",
        **kwargs: Any,
    ) -> list[bytes | OSError]:
        """Reads ranges of files, several at a time."""
        if not isinstance(paths, list):
            raise TypeError("paths must be a list")
        starts = starts if isinstance(starts, list) else [starts] * len(paths)
        ends = ends if isinstance(ends, list) else [ends] * len(paths)
        results = self._client().read_ranges(
            list(zip(self._strip_protocol(paths), starts, ends, strict=True))
        )
        for result in results:
            if on_error != "return" and isinstance(result, OSError):
                raise result
        return results

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **kwargs: Any) -> None:
        with self.open(path, "xb" if mode == "create" else "wb", **kwargs) as file:
            file.write(value)

    def put_file(
        self, lpath: str, rpath: str, callback: Any = DEFAULT_CALLBACK, mode: str = "overwrite", **kwargs: Any
    ) -> None:
        if os.path.isdir(lpath):
            self.makedirs(rpath, exist_ok=True)
            return
        with (
            open(lpath, "rb") as local,
            self.open(rpath, "xb" if mode == "create" else "wb", **kwargs) as file,
        ):
            callback.set_size(os.fstat(local.fileno()).st_size)
            while data := local.read(self.blocksize):
                callback.relative_update(file.write(data))

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> AbstractBufferedFile:
        options = {
            "block_size": block_size,
            "autocommit": autocommit,
            "cache_options": cache_options,
            **kwargs,
        }
        if mode == "rb":
            return ReadFile(self, self._client, path, **options)
        return WriteFile(self, self._client(), path, mode, **options)
