"""Buffered file objects.

`io.BufferedWriter` does not fit: it splits appends, and repeats a write whose outcome is unknown.
`io.BufferedReader` loses its buffer when a read fails, and its lock does not survive a fork.
"""

from __future__ import annotations

import atexit
import contextlib
import copy
import errno
import gc
import io
import operator
import os
import sys
import threading
import weakref
from collections.abc import Callable
from functools import update_wrapper
from typing import TYPE_CHECKING, Any, TypeVar, cast

import fsspec.spec

from ._exit import drain_native_threads
from ._native import Handle, PairedMethod, Staged, Writer

if TYPE_CHECKING:
    from typing_extensions import Buffer

Method = TypeVar("Method", bound=Callable[..., Any])

_BLOCK_BYTES = 64 << 10
# Sequential reads double the buffer up to this size.
_BLOCK_BYTES_MAX = 1 << 20
# The longest append that is atomic.
_UNSENT_BYTES_MAX = 1 << 20

# Unlike a WeakSet, this can be copied while other threads open files.
_files: set[weakref.ref[File]] = set()


def _records_position(seek: Method) -> Method:
    return cast(Method, update_wrapper(PairedMethod(seek, None), seek))


def _follows_seek(method: Method) -> Method:
    """Starts where the caller's `seek` has just ended, even if another thread gets in between."""
    return cast(Method, update_wrapper(PairedMethod(method, _call_at), method))


def _call_at(position: int, method: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    file: File = arguments[0]
    with file._lock:
        file._end_lines()
        if position != file._position:
            File.seek(file, position)
        return method(*arguments)


class _Lines(io.BytesIO):
    def __del__(self) -> None:
        """Stays open, because the garbage collector may finalize a wrapper of the file later."""


class File(io.BufferedIOBase):
    """An open file, from `FileSystem.open`. `flush` and `close` return once it is replicated."""

    def __init__(
        self,
        fs: fsspec.AbstractFileSystem,
        path: str,
        mode: str,
        handle: Handle,
        temporary: Staged | None,
        block_size: int | None = None,
    ) -> None:
        self.fs, self.path, self.mode = fs, path, mode
        # Libraries that reopen a file by its name would take a plain path for a local one.
        self.name = f"dfs://{path}"
        self.blocksize = _BLOCK_BYTES
        limit = block_size if isinstance(block_size, int) else 0
        self._block_max = limit or _BLOCK_BYTES_MAX
        self._staged = temporary
        self._wrappers: list[weakref.ref[Any]] = []  # The outermost is last.
        self._lock = threading.RLock()
        self._position = 0
        self._sought: int | None = None  # The result of an absolute `seek`, if that came last.
        self._block, self._block_start = b"", 0
        # The block up to its last newline, and a cursor in that for `readline`. The cursor adds to
        # the position until `_check` ends its use.
        self._whole_lines, self._lines = b"", _Lines()
        self._unsent = bytearray()  # Ends at the position.
        self._failure: BaseException | None = None
        self._is_inherited = self._writes_through = self._is_discarded = False
        self._is_complete = False  # Whether it was closed, and not because of an exception.
        self._commits_itself = False
        self._target: Handle | Writer | None = handle.start_stream() if mode[0] in "wx" else handle
        if "a" in mode:
            self._position = handle.size()
        _files.add(weakref.ref(self, _files.discard))

    def readable(self) -> bool:
        return "r" in self.mode or "+" in self.mode

    def writable(self) -> bool:
        return self.mode != "rb"

    def seekable(self) -> bool:
        return True

    @property
    def closed(self) -> bool:
        return self._target is None

    @property
    def size(self) -> int:
        with self._lock:
            return self._position if isinstance(self._target, Writer) else self._handle().size()

    def _end_lines(self) -> None:
        if self._lines.tell():
            self._lines.truncate(0)  # This stops other threads, and does not move the cursor.
            self._position, self._lines = self._position + self._lines.tell(), _Lines()

    def _check(self, is_allowed: bool = True) -> Handle | Writer:
        self._end_lines()
        self._sought = None
        if self._target is None:
            raise ValueError("I/O operation on closed file")
        if not is_allowed:
            raise io.UnsupportedOperation(f"{self.path} is open in mode {self.mode}")
        self._check_writes()
        return self._target

    def _check_writes(self) -> None:
        if self._is_inherited:
            raise OSError(errno.EBADF, "opened for writing before a fork", self.path)
        if self._failure is None:
            return
        # Leaving a `with` block must not turn KeyboardInterrupt into another exception. Nor must
        # a text wrapper's `close`, which holds it back before it has reached the caller's frame.
        trace = self._failure.__traceback__
        if self._failure is sys.exception() or (trace and trace.tb_frame.f_globals is globals()):
            # That `close` would make an exception that is raised twice its own context, and
            # `ExitStack` would follow that chain forever. Not every class can be copied.
            with contextlib.suppress(TypeError):
                self._failure = copy.copy(self._failure)
            raise self._failure
        code = getattr(self._failure, "errno", None) or errno.EIO
        raise OSError(code, "an earlier write failed", self.path) from self._failure

    def _send(self, data: Buffer = b"", *, wait: bool = False) -> None:
        """Writes the buffer and then `data`. Nothing may follow a failure, so it is final."""
        target = self._check()
        try:
            offset = self._position - len(self._unsent)
            for piece in filter(None, (self._unsent, data)):
                if isinstance(target, Writer):
                    target.write(piece)
                    offset += memoryview(piece).nbytes
                else:
                    offset = target.write(offset, piece)
            self._position, self._unsent = offset, bytearray()
            if wait and isinstance(target, Writer):
                target.flush()
        except BaseException as failure:
            self._failure = failure
            # Wrappers whose `flush` fails may never call `close`.
            target.close()
            if self._staged:
                self._staged.close()
            raise

    def _handle(self, is_allowed: bool = True) -> Handle:
        """Prepares for anything other than a sequential write."""
        target = self._check(is_allowed)
        if self.writable():
            self._send(wait=True)
        if isinstance(target, Writer):
            target = self._target = target.end_stream()
        return target

    def _read(self, size: int | None, *, line: bool = False) -> bytes:
        left = sys.maxsize if size is None or size < 0 else operator.index(size)
        with self._lock:
            handle = self._handle(self.readable())
            # The position changes only at the end, so that a failed read can be repeated.
            position, parts = self._position, []
            while left:
                start = position - self._block_start
                is_buffered = 0 <= start < len(self._block)
                is_covered = is_buffered and start + left <= len(self._block)
                if not line and left > self.blocksize and not is_covered:
                    parts.append(handle.read(position, left))
                    break
                is_last = False
                if not is_buffered:
                    grown = 2 * start if start == len(self._block) else 0
                    length = max(min(grown, self._block_max), self.blocksize)
                    self._whole_lines = b""
                    self._block, self._block_start = handle.read(position, length), position
                    start, is_last = 0, len(self._block) < length
                line_end = self._block.find(b"\n", start, start + left) + 1 if line else 0
                parts.append(self._block[start : line_end or start + left])
                position, left = position + len(parts[-1]), left - len(parts[-1])
                if line_end or is_last:
                    break
            data = b"".join(parts)
            self._position += len(data)
            return data

    @_follows_seek
    def read(self, size: int | None = -1, /) -> bytes:
        return self._read(size)

    @_follows_seek
    def read1(self, size: int = -1, /) -> bytes:
        return self._read(self.blocksize if size < 0 else size)

    def readline(self, size: int | None = -1, /) -> bytes:
        return self._lines.readline(size) or self._begin_lines(size)

    def __next__(self) -> bytes:
        return next(self._lines, None) or io.IOBase.__next__(self)

    def _begin_lines(self, size: int | None) -> bytes:
        with self._lock:
            line = self._read(size, line=True)
            if line.endswith(b"\n"):
                self._whole_lines = self._whole_lines or self._block[: self._block.rfind(b"\n") + 1]
                lines = _Lines(self._whole_lines)
                lines.seek(self._position - self._block_start)
                self._position, self._lines = self._block_start, lines
            return line

    @_follows_seek
    def readinto(self, buffer: Buffer, /) -> int:
        if memoryview(buffer).nbytes < self.blocksize:
            return super().readinto(buffer)
        with self._lock:
            length = self._handle(self.readable()).read_into(self._position, memoryview(buffer))
            self._position += length
            return length

    @_follows_seek
    def write(self, data: Buffer, /) -> int:
        with self._lock, memoryview(data) as view:
            if not view.c_contiguous:
                raise BufferError("the buffer is not C-contiguous")
            # A Writer has a buffer of its own.
            is_stream = isinstance(self._check(self.writable()), Writer)
            room = _BLOCK_BYTES if is_stream else _UNSENT_BYTES_MAX
            self._block = b""
            if len(self._unsent) + view.nbytes > room:
                self._send()
            if view.nbytes >= room:
                self._send(view)
            else:
                self._unsent += view
                self._position += view.nbytes
            if self._writes_through:
                self.flush()
            return view.nbytes

    def tell(self) -> int:
        with self._lock:
            self._check()
            return self._position

    @_records_position
    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        with self._lock:
            self._check()
            position = operator.index(offset)
            if whence == os.SEEK_CUR:
                position += self._position
            elif whence == os.SEEK_END:
                position += self.size
            elif whence != os.SEEK_SET:
                raise ValueError(f"whence value {whence} unsupported")
            if not 0 <= position <= sys.maxsize:
                raise OSError(errno.EINVAL, "position out of range", self.path)
            # As with `open`, rewinding after the buffer is used up shows the current contents.
            if not 0 <= self._position - self._block_start < len(self._block):
                self._block = b""
            if position != self.tell() or "a" in self.mode:
                self._handle()
                self._position = position
            return position

    def truncate(self, size: int | None = None, /) -> int:
        with self._lock:
            handle = self._handle(self.writable())
            size = self._position if size is None else size
            self._block = b""
            handle.truncate(size)
            return size

    def flush(self) -> None:
        with self._lock:
            self._send(wait=True)

    def close(self) -> None:
        with self._lock:
            try:
                if not self.closed and not self._is_inherited:
                    self._finish()
                    self._is_complete = sys.exception() is None
            finally:
                self._release()

    def _finish(self) -> None:
        self.flush()
        if self._commits_itself:
            self._publish()

    def _release(self) -> None:
        """Closes the target explicitly, because a stored traceback may still refer to it."""
        self._end_lines()
        target, self._target = self._target, None
        self._block = self._whole_lines = b""
        if target:
            target.close()

    def _close_wrappers(self) -> None:
        """Closes the file through its text wrapper and compressor, which buffer data too."""
        for reference in reversed(self._wrappers):
            wrapper = reference()
            is_detached = isinstance(wrapper, io.TextIOWrapper) and wrapper.buffer is None
            if wrapper is not None and not is_detached and not self.closed:
                wrapper.close()
        self.close()

    def commit(self) -> None:
        """Closes a file that was opened with `autocommit=False`, and gives it its name."""
        self._close_wrappers()
        self._check_writes()
        if self._is_discarded:
            raise OSError(errno.ECANCELED, "the file has been discarded", self.path)

        self._publish()

    def _publish(self) -> None:
        with self._lock:
            if self._staged:
                self._staged.publish("x" not in self.mode)
                self._staged.close()
                self._staged = None

    def _commit_when_closed(self) -> None:
        """Lets a thread finish a file whose transaction has been committed."""
        with self._lock:
            self._commits_itself = True
            if self.closed and not self._is_discarded:
                self.commit()

    def discard(self) -> None:
        """Closes and removes a file that was opened with `autocommit=False`."""
        if self._staged and not self._is_inherited:
            self._release()
            self._staged.close()
            self._staged, self._is_discarded = None, True

    def _cancel_if_open(self) -> None:
        """Drops the data, but leaves the file open, so that even its writer's `close` fails."""
        with self._lock:
            if self._target and self._staged:
                reason = "the transaction ended while another task was writing"
                self._failure = OSError(errno.ECANCELED, reason, self.path)
                self._target.close()
                self._staged.close()
                self._staged = None

    def _needs_flush(self) -> bool:
        return self.writable() and not (self.closed or self._is_inherited or self._failure)

    def __del__(self) -> None:
        # The garbage collector may finalize a text or gzip wrapper after its file, so the file must
        # stay open. Unlike `IOBase.__del__`, this also lets Python print a failure.
        self._writes_through = True
        if self._needs_flush():
            self._finish()

    def __reduce__(self) -> tuple[Any, ...]:
        if self.writable():
            raise TypeError("cannot pickle a file that is open for writing")
        # The file may be closed: xarray opens it in a `with` block, and computes afterwards.
        with self._lock:
            self._end_lines()
            return self.fs.open, (self.path,), {"_position": self._position}


class BlockCacheFile(fsspec.spec.AbstractBufferedFile):  # type: ignore[misc]
    """A reader for `blockcache::`, which replaces its `cache` and fetches blocks by path."""

    def _fetch_range(self, start: int, end: int) -> Any:
        # After a restart, a new session could find another file at this path.
        (data,) = self.kwargs["session"].read_ranges([(self.path, start, end)])
        if isinstance(data, OSError):
            raise data
        return data

    def read(self, length: int | None = -1) -> Any:
        try:
            return super().read(length)
        except BaseException:
            # fsspec marks blocks as cached before it fetches them, so a retry would read zeros.
            getattr(self.cache, "blocks", set()).clear()
            raise


def _all_files() -> list[File]:
    return [file for reference in _files.copy() if (file := reference())]


def _after_fork() -> None:
    for file in _all_files():
        file._lock = threading.RLock()
        file._is_inherited = file.writable()


def _flush_all() -> None:
    """Python does not finalize every object at exit, and hides the errors of text files."""
    files = {file for file in _all_files() if file._needs_flush()}
    referrers = gc.get_referrers(*files) if files else []
    texts = {text.buffer: text for text in referrers if isinstance(text, io.TextIOWrapper)}
    for file in files:
        file._writes_through = True
        try:
            texts.get(file, file).flush()
            if file._commits_itself:
                file._publish()
        except (OSError, ValueError) as error:
            print(f"dfs: could not flush {file.path} at exit: {error}", file=sys.stderr)


# In reverse order, so that the flush comes first and is not interrupted.
atexit.register(drain_native_threads)
atexit.register(_flush_all)
os.register_at_fork(after_in_child=_after_fork)
