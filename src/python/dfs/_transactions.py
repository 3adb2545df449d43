"""Decides which transaction a write belongs to, and which one a call begins or ends.

fsspec keeps one transaction in each file system object, so unrelated threads, asyncio tasks and
forked processes commit or drop each other's files. Here, a transaction covers the code that began
it and the work which that code starts.
"""

from __future__ import annotations

import asyncio
import os
import sys
import warnings
from collections import deque
from collections.abc import Iterable
from typing import Any, Self

import fsspec.transaction
from fsspec import AbstractFileSystem

from . import _native_threads, _wrappers
from ._batch import Batch, State, unfinished
from ._file import File
from ._threads import inherited_by, is_spawned_greenlet, own_scope, scope, unbound_job

Scope = tuple[Batch, ...]

_OUTSIDE = "is written outside the transaction, because "
_ROLLED_BACK = _OUTSIDE + "that was rolled back before this worker had finished"
_SUSPENDED = _OUTSIDE + "start_transaction() seems to be abandoned; use `with fs.transaction`"
_OTHER_OBJECT = _OUTSIDE + "its writer has another file system object, perhaps made for a URL"
_GREENLET = _OUTSIDE + "a greenlet does not inherit transactions, although a thread does"
_SAVED_METHOD = _OUTSIDE + "its job may come from a `submit` or `map` saved before the first one"
_OTHER_TASK = _OUTSIDE + "the task or cell that started it has ended; use `with fs.transaction`"
_UNKNOWN = "it is unclear for whom a library writes it; give each thread its own FileSystem"


def _of(fs: AbstractFileSystem, batches: Iterable[Batch]) -> list[Batch]:
    return [each for each in tuple(batches) if each.fs is fs and each.pid == os.getpid()]


def _innermost(fs: AbstractFileSystem, batches: Scope) -> Batch | None:
    return next((each for each in reversed(_of(fs, batches)) if each.state is State.OPEN), None)


def current(fs: AbstractFileSystem) -> Batch | None:
    return _innermost(fs, own_scope())


def note_reads(fs: AbstractFileSystem, paths: Iterable[str]) -> None:
    if unfinished and (batch := current(fs)):
        for path in paths:
            batch.note_read(path)


def for_write(fs: AbstractFileSystem, path: str) -> Batch | None:
    """The transaction that a new file joins. Warns if the program may expect another answer."""
    batches: Scope = own_scope()
    if not batches and not unfinished:
        return None

    is_unknown = not batches and _native_threads.is_native()
    if is_unknown and not is_spawned_greenlet():
        batches = _scope_of_library(fs, path)
    elif not _innermost(fs, batches):
        for each in _of(fs, unfinished):
            if is_unknown and each.place.has_spawned_caller():
                each.warn(path, _GREENLET)
            elif each not in batches and not each.is_block and each.is_own():
                # Jupyter drops the context of a cell that uses `await`.
                each.warn(path, _OTHER_TASK)
            elif not each.unbound_job and unbound_job() and _wrappers.can_be_bypassed():
                each.warn(path, _SAVED_METHOD)

    batch = _innermost(fs, batches)
    for each in reversed(batches):
        if each is batch:
            break
        if each.pid == os.getpid():
            _bypass(each, fs, path)
    return batch


def _bypass(batch: Batch, fs: AbstractFileSystem, path: str) -> None:
    """Handles a write that is in the scope of `batch`, but does not join it."""
    if batch.fs is not fs:
        # fsspec caches an object for each thread, process and set of options, so the program may
        # not have chosen this one.
        is_twin = fs._options.nodes == batch.fs._options.nodes and fs._cache.get(fs._fs_token) is fs
        is_chosen = batch.fs._skips_cache and batch.place.is_current()
        if is_twin and not is_chosen and batch.state is State.OPEN:
            batch.warn(path, _OTHER_OBJECT)
    elif batch.state is State.DISCARDED and not batch.is_own():
        batch.warn(path, _ROLLED_BACK)
    elif batch.state is State.SUSPENDED:
        batch.warn(path, _SUSPENDED)
        batch.supersede({path})


def _possible_scopes(thread: int) -> list[Scope]:
    """The scope of another thread. Of its asyncio tasks, only the owners' scopes are known."""
    known, of_other_tasks = inherited_by(thread), []
    is_certain = False
    for batch in [each for each in unfinished.copy() if each.place.is_running_on(thread)]:
        if not isinstance(batch.owner, asyncio.Task) or batch.owner.done():
            known += (batch,)
        elif batch.owner is asyncio.current_task(batch.owner.get_loop()):
            known, is_certain = (*known, batch), True
        else:
            of_other_tasks.append(batch)

    return [known] if is_certain else [known, *((*known, each) for each in of_other_tasks)]


def _scope_of_library(fs: AbstractFileSystem, path: str) -> Scope:
    """A native thread works for the thread that has called its library."""
    candidates = _of(fs, unfinished)
    writers = _native_threads.dataset_writers(path)
    owners = [each.place.thread for each in candidates]
    callers = writers or _native_threads.possible_callers() or owners
    scopes = {_innermost(fs, each): each for thread in callers for each in _possible_scopes(thread)}
    batches = [batch for batch in scopes if batch]

    if len(batches) == 1:
        if None in scopes or not _native_threads.is_library_call(sys._getframe()):
            batches[0].warn(path, f"joins the open transaction, although {_UNKNOWN}")
        return scopes[batches[0]]
    if writers and not batches:
        return scopes[None]

    for batch in batches or candidates:
        batch.warn(path, _OUTSIDE + _UNKNOWN)
    return ()


class Transaction(fsspec.transaction.Transaction):  # type: ignore[misc]
    """Begins and ends the caller's transaction. Threads may share it."""

    def __init__(self, fs: AbstractFileSystem, **kwargs: Any) -> None:
        self.fs = fs
        self._was_started = False

    @property
    def files(self) -> deque[File]:
        return batch.files if (batch := current(self.fs)) else deque()

    def _begin(self) -> Batch:
        _wrappers.install()
        batch, self._was_started = Batch(self.fs, self), True
        scope.set((*scope.get(), batch))
        self._forget_ended()
        return batch

    def _forget_ended(self) -> None:
        scope.set(tuple(each for each in scope.get() if each.is_block or each in unfinished))

    def _without_block(self) -> list[Batch]:
        """The transactions from `start`, which nothing ends if the program fails."""
        return [each for each in _of(self.fs, unfinished) if not each.is_block]

    def start(self) -> None:
        """Replaces an unfinished predecessor, as in fsspec, so that a program can try again."""
        batch = current(self.fs)
        if batch and batch.transaction is self and batch.is_block and batch.is_own():
            return

        for batch in self._without_block():
            if batch.is_own() or batch.has_owner_finished():
                files = batch.pending()
                batch.complete(commit=False)
                if files:
                    batch.warn(files[0].path, "is discarded with its unfinished transaction")
        self._begin()

    def complete(self, commit: bool = True) -> None:
        batches = _of(self.fs, unfinished)
        if self._was_started:
            batches = [each for each in batches if each.transaction is self]
        # Another thread may end a transaction, unless it is a block's.
        allowed = [each for each in batches if each.is_own() or not each.is_block]
        in_scope = [each for each in allowed if each in own_scope()]
        # A stranger's error handler must not silently discard the files of another thread.
        is_deliberate = commit or self._was_started
        is_handed_over = len(allowed) == 1 and is_deliberate

        if in_scope or is_handed_over:
            try:
                (in_scope or allowed)[-1].complete(commit)
            finally:
                self._forget_ended()
        elif commit and batches:
            raise RuntimeError("no transaction to commit; end it where it was started")
        elif commit:
            warnings.warn("dfs: there is no transaction to commit", RuntimeWarning, stacklevel=3)
        elif allowed:
            warnings.warn("dfs: this thread has no transaction", RuntimeWarning, stacklevel=2)

    def __enter__(self) -> Self:
        # `with fs.start_transaction()` has begun it already.
        batch = current(self.fs)
        if not batch or batch.transaction is not self or batch.is_block or not batch.is_own():
            batch = self._begin()
        batch.is_block = True
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # A generator can leave its block in another context than it entered it in.
        batches = (*unfinished, *scope.get())
        blocks = [each for each in batches if each.transaction is self and each.is_block]
        # A forked child that leaves the block must not touch its parent's files.
        if not blocks or blocks[-1].pid != os.getpid():
            return

        block = blocks[-1]
        paths = {file.path for file in block.pending()}
        try:
            block.complete(commit=kind is None)
        finally:
            block.is_block = False
            self._forget_ended()
            # As in fsspec, a block can be the retry of a `start` that will never be ended.
            for batch in self._without_block():
                if batch.is_own():
                    batch.suspend()
                    batch.supersede(paths if block.state is State.COMMITTED else set())
