"""Open files."""

import dis
import inspect
import os
import sys
from collections.abc import Callable
from typing import Any

from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from cairnfs._native import Cluster, Reader

_CALLS_EXIT_WITH_EXCEPTION = dis.opmap.get("WITH_EXCEPT_START")


def _is_with_block_failing() -> bool:
    """Whether a `with` statement has called us, however indirectly, because its block has raised.

    Text mode, compression and `fsspec.open` wrap a file, and their `__exit__` only calls its `close`. That
    there is a current exception is not enough: a program may well close a good file in an `except` clause.
    """
    frame = inspect.currentframe() if sys.exc_info()[1] is not None else None
    while frame is not None:
        if frame.f_code.co_code[frame.f_lasti] == _CALLS_EXIT_WITH_EXCEPTION:
            return True
        frame = frame.f_back
    return False


class ReadFile(AbstractBufferedFile):
    """A file that keeps the contents that it had when it was opened, even if another one takes its name."""

    def __init__(
        self, fs: AbstractFileSystem, client: Callable[[], Cluster], path: str, **options: Any
    ) -> None:
        self._client = client
        self._pid = os.getpid()
        reader = client().open(path)
        self._reader: Reader | None = reader
        super().__init__(fs, path, "rb", **{**options, "size": reader.size})

    def _fetch_range(self, start: int, end: int) -> bytes:
        if self._reader is None:
            raise ValueError("I/O operation on closed file.")
        if self._pid != os.getpid():
            self._reader = self._client().reopen(self._reader)
            self._pid = os.getpid()
        return self._reader.read(start, end)

    def close(self) -> None:
        super().close()
        if self.closed:
            self._reader = None


class WriteFile(AbstractBufferedFile):
    """New contents, which appear when the file is closed, and not at all if its `with` block raises."""

    def __init__(self, fs: AbstractFileSystem, client: Cluster, path: str, mode: str, **options: Any) -> None:
        self._pid = os.getpid()
        self._writer = client.create(path, mode)
        self._is_discarded = False
        # A context manager may write a report about the exception that ends it.
        self._was_opened_in_failure = _is_with_block_failing()
        super().__init__(fs, path, mode, **options)

    def _upload_chunk(self, final: bool = False) -> bool:
        self._writer.write(self.buffer.getvalue())
        if final and self.autocommit:
            self._writer.commit()
        elif final:
            self._writer.finish()
        return True

    def commit(self) -> None:
        """Gives the file its name, at the end of a transaction."""
        self.close()
        if not self.autocommit and not self._is_discarded:
            self._writer.commit()

    def discard(self) -> None:
        """Closes the file and deletes what was written."""
        self._is_discarded = True
        self.closed = True
        self._writer.discard()

    def close(self) -> None:
        if not self.closed and not self._was_opened_in_failure and _is_with_block_failing():
            self.discard()
        super().close()

    def __exit__(self, *exception: object) -> None:
        if exception[0] is not None and not self.closed:
            self.discard()
        self.close()

    def __del__(self) -> None:
        # The copy in a forked child is left to the parent.
        if self._pid == os.getpid():
            super().__del__()
