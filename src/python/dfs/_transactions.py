"""Transactions that belong to the code that began them.

fsspec keeps one transaction in each file system object, which threads, asyncio tasks and forked
processes share. Each could then commit or drop the files of the others. Here, a transaction is
found through a context variable instead.
"""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from collections import deque
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

import fsspec.transaction

if TYPE_CHECKING:
    from ._file import File
    from ._file_system import FileSystem

# The innermost is last.
_batches: ContextVar[tuple[Batch, ...]] = ContextVar("dfs_transactions", default=())


def _caller() -> object:
    with suppress(RuntimeError):
        if task := asyncio.current_task():
            return task
    return threading.current_thread()


class Batch:
    """The files of one transaction. Tasks that are created within it inherit it."""

    def __init__(self, transaction: Transaction) -> None:
        self.transaction, self.pid, self.is_over = transaction, os.getpid(), False
        self.files: deque[File] = deque()
        self._writers: dict[File, object] = {}
        self._owner = _caller()
        self._lock = threading.Lock()

    def is_inherited(self) -> bool:
        return self._owner is not _caller()

    def add(self, file: File) -> None:
        with self._lock:
            if self.is_over:
                file.discard()
                raise OSError(errno.ECANCELED, "the transaction has ended", file.path)
            self.files.append(file)
            self._writers[file] = _caller()

    def complete(self, commit: bool) -> None:
        """Commits nothing if a write has failed, or if another task is still writing."""
        with self._lock:
            self.is_over = True

        for file, writer in self._writers.items():
            if writer is not _caller():
                file._cancel_if_open()

        try:
            if commit:
                for file in self.files:
                    file._check_writes()
                    file._close_wrappers()
                for file in self.files:
                    if not file._is_discarded:
                        file.commit()
        finally:
            for file in self.files:
                file.discard()


def _unfinished(fs: FileSystem) -> list[Batch]:
    return [each for each in _batches.get() if each.transaction.fs is fs and not each.is_over]


def current(fs: FileSystem) -> Batch | None:
    """The transaction that the caller's writes are part of."""
    batches = _unfinished(fs)
    return batches[-1] if batches and batches[-1].pid == os.getpid() else None


class Transaction(fsspec.transaction.Transaction):  # type: ignore[misc]
    """Begins and ends the caller's transaction. It has no state, so threads may share it."""

    def __init__(self, fs: FileSystem, **kwargs: Any) -> None:
        self.fs = fs

    @property
    def files(self) -> deque[File]:
        return batch.files if (batch := current(self.fs)) else deque()

    def start(self) -> None:
        batch = current(self.fs)
        if batch is None or batch.transaction is not self:
            outer = (each for each in _batches.get() if not each.is_over)
            _batches.set((*outer, Batch(self)))

    def complete(self, commit: bool = True) -> None:
        batches = self._own() or _unfinished(self.fs)
        if not batches:
            if commit:
                raise RuntimeError("no transaction to commit; end it where it was started")
            return

        batch = batches[-1]
        _batches.set(tuple(each for each in _batches.get() if each is not batch))
        # A forked child that leaves the block must not touch its parent's files.
        if batch.pid == os.getpid():
            batch.complete(commit)

    def _own(self) -> list[Batch]:
        return [each for each in _unfinished(self.fs) if each.transaction is self]

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.complete(commit=kind is None)
