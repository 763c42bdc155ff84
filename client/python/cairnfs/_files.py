"""Open files."""

import codecs
import contextlib
import dis
import errno
import inspect
import io
import os
import sys
import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any

from fsspec.core import OpenFile, OpenFiles
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from cairnfs._native import Cluster, Reader

_CALLS_EXIT_WITH_EXCEPTION = dis.opmap.get("WITH_EXCEPT_START")
# Wrappers whose `__exit__` closes the file directly, and not by their own `close`.
_DIRECT_WRAPPERS = (contextlib.closing, codecs.StreamWriter, codecs.StreamReaderWriter, OpenFile, OpenFiles)


def _is_closed_by_failing_with(frame: FrameType | None, handled_at_open: BaseException | None) -> bool:
    """Whether a file is closed by a `with` statement that manages it, because its block has raised.

    Text mode, compression and `fsspec.open` wrap a file, and their `__exit__` only calls `close`. So this
    follows the calls of `close` up to that statement. A program that closes a file by itself keeps it,
    whichever exception it handles. So does one that has opened the file while it handled that exception.
    """
    called = None
    while frame is not None:
        if frame.f_code.co_code[frame.f_lasti] == _CALLS_EXIT_WITH_EXCEPTION:
            # The wrapper's `__exit__` is written in C, and so has no frame.
            return True
        if frame.f_code.co_name == "__exit__":
            is_new = sys.exc_info()[1] is not handled_at_open
            return is_new and called is not None and _has_passed_exception(frame, called)
        if frame.f_code.co_name not in ("close", "__del__", "<lambda>") and not _is_fsspec_helper(frame):
            return False
        called, frame = frame, _caller_of(frame)
    return False


def _caller_of(frame: FrameType) -> FrameType | None:
    """Skips an `ExitStack` by which fsspec closes its files, since that stack never gets the exception."""
    caller = frame.f_back
    while caller is not None and caller.f_globals.get("__name__") == "contextlib":
        caller = caller.f_back
    return caller if caller is not None and _is_fsspec_helper(caller) else frame.f_back


def _is_fsspec_helper(frame: FrameType) -> bool:
    """Whether this is code of `fsspec.open`, whose private functions change with its releases."""
    return frame.f_globals.get("__name__") == "fsspec.core"


def _has_passed_exception(frame: FrameType, called: FrameType) -> bool:
    """Whether this `__exit__` has an exception for the wrapper that it closes by that call."""
    _, more_arguments, _, variables = inspect.getargvalues(frame)
    manager = variables.get("self")
    if isinstance(manager, contextlib.ExitStack):
        # Another of its context managers may have suppressed the exception. Python 3.12 renamed the variable.
        return variables.get("exc", variables["exc_details"][1]) is not None
    closes_itself = manager is called.f_locals.get("self")
    is_wrapper = closes_itself or isinstance(manager, _DIRECT_WRAPPERS)
    arguments = [*variables.values(), *variables.get(more_arguments or "", ())]
    return is_wrapper and any(isinstance(argument, BaseException) for argument in arguments)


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
        self._handled_at_open = sys.exc_info()[1]
        self._sent_buffer: weakref.ref[io.BytesIO] | None = None
        super().__init__(fs, path, mode, **options)

    def _upload_chunk(self, final: bool = False) -> bool:
        # A signal handler can raise anywhere before fsspec has replaced the buffer that was sent.
        if self._sent_buffer is not None and self._sent_buffer() is self.buffer:
            self._writer.discard()
            raise OSError(
                errno.EIO, "a write was interrupted, so the file is not stored; write it again", self.path
            )
        self._sent_buffer = weakref.ref(self.buffer)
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
        if not self.closed and _is_closed_by_failing_with(inspect.currentframe(), self._handled_at_open):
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
