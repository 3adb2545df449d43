"""The files of one transaction, and how they are committed or discarded."""

from __future__ import annotations

import asyncio
import atexit
import errno
import os
import sys
import threading
import warnings
from collections import deque
from enum import Enum, auto

from fsspec import AbstractFileSystem

from ._file import File
from ._threads import Job, Place, Worker, current_worker, has_finished, has_returned, unbound_job

_LOST_UPDATE = (
    "may lose an update: it is written, read and written again, but a transaction does not read "
    "its own writes; write a new directory without a transaction, and rename that"
)

# This process's transactions that have not ended, oldest first.
unfinished: list[Batch] = []


class State(Enum):
    OPEN = auto()
    # It may have been abandoned, so it takes no more files. It can still be committed.
    SUSPENDED = auto()
    COMMITTED = auto()
    DISCARDED = auto()


class Batch:
    def __init__(self, fs: AbstractFileSystem, transaction: object) -> None:
        self.fs, self.transaction = fs, transaction
        self.owner, self.place, self.pid = current_worker(), Place(), os.getpid()
        self.unbound_job = unbound_job()  # If so, `owner` is its thread, which outlives it.
        self.is_block = False  # Whether a `with` statement has yet to end it.
        self.files: deque[File] = deque()
        self._writers: dict[File, Worker] = {}
        # Files that other workers opened with `autocommit=False`, and may commit themselves.
        self._manual: dict[File, Worker] = {}
        # For each path that it has written, whether that was read afterwards.
        self._was_read: dict[str, bool] = {}
        self._state = State.OPEN
        self._warned: set[str] = set()
        self._lock = threading.RLock()
        unfinished.append(self)

    @property
    def state(self) -> State:
        """Waits for a commit in progress, which would otherwise overwrite a newer write."""
        with self._lock:
            # A notebook can run each cell in a new task, so the end of a task means nothing.
            needs_owner = not self.is_block and not isinstance(self.owner, asyncio.Task)
            if self._state is State.OPEN and needs_owner and self.has_owner_finished():
                return State.SUSPENDED
            return self._state

    def is_own(self) -> bool:
        """Whether the caller began it, as opposed to having inherited it."""
        if isinstance(self.owner, asyncio.Task) and self.owner.done():
            return self.place.is_current()
        return self.owner is current_worker() and not self._has_job_returned()

    def has_owner_finished(self) -> bool:
        return has_finished(self.owner) or self._has_job_returned()

    def _has_job_returned(self) -> bool:
        return (job := self.unbound_job) is not None and has_returned(job)

    def warn(self, path: str, problem: str) -> None:
        """Names only the first file with each problem, because a table can have thousands."""
        if problem not in self._warned:
            warnings.warn(f"dfs: {path} {problem}", RuntimeWarning, stacklevel=2)
            self._warned.add(problem)

    def pending(self, path: str | None = None) -> list[File]:
        return [file for file in self.files.copy() if path in (None, file.path) and file._staged]

    def add(self, file: File) -> None:
        with self._lock:
            if self._state is State.DISCARDED:
                file.discard()
                raise OSError(errno.ECANCELED, "the transaction has ended", file.path)

            if self._state is State.COMMITTED:
                file._commit_when_closed()
            else:
                self.files.append(file)
                self._writers[file] = current_worker()
                if self._was_read.get(file.path):
                    self.warn(file.path, _LOST_UPDATE)
                self._was_read[file.path] = False

    def note_read(self, path: str) -> None:
        if path in self._was_read:
            self._was_read[path] = True

    def add_manual(self, file: File) -> None:
        with self._lock:
            if self in unfinished:
                self._manual[file] = current_worker()

    def suspend(self) -> None:
        with self._lock:
            if self._state is State.OPEN:
                self._state = State.SUSPENDED

    def supersede(self, paths: set[str]) -> None:
        """Keeps a later commit from bringing back older versions of these files."""
        for file in self.pending():
            if file.path in paths:
                file.discard()

    def complete(self, commit: bool) -> None:
        """Commits nothing if a write has failed, or if another asyncio task is still writing."""
        with self._lock:
            if self not in unfinished:
                return
            unfinished.remove(self)
            self._state = State.DISCARDED

            try:
                if commit:
                    self._commit()
                    self._state = State.COMMITTED
                else:
                    self._warn_of_running_jobs()
            finally:
                for file in self._still_written():
                    file._cancel_if_open()
                for file in self.files:
                    file.discard()
                # Threads that outlive the transaction still refer to it.
                self.files, self._writers, self._manual = deque(), {}, {}
                self._was_read, self.unbound_job = {}, None

    def _warn_of_running_jobs(self) -> None:
        """A thread that outlives the block may be a service that just happened to start in it."""
        for file, writer in self._writers.items():
            if isinstance(writer, Job) and writer is not self.owner and not writer.is_done:
                self.warn(file.path, "is rolled back, although its writer is still running")

    def _still_written(self) -> list[File]:
        ending = (self.owner, current_worker())
        return [
            file
            for file, writer in self._writers.items()
            if not file.closed and writer not in ending and not has_finished(writer)
        ]

    def _commit(self) -> None:
        self._adopt_manual_files()
        late = set()
        for file in self._still_written():
            if isinstance(self._writers[file], asyncio.Task):
                file._cancel_if_open()
            else:
                self.warn(file.path, "is open as its transaction ends, and appears once closed")
                late.add(file)

        for file in self.files:
            file._check_writes()
            if file not in late:
                file._close_wrappers()

        for file in self.files:
            if file not in late and not file._is_discarded:
                file.commit()
        for file in filter(late.__contains__, self.files.copy()):
            file._commit_when_closed()
            self.files.remove(file)
            del self._writers[file]

    def _adopt_manual_files(self) -> None:
        """fsspec commits all of these, but one whose writer has failed may be incomplete."""
        for file, writer in self._manual.items():
            if not file._staged:
                continue
            if file._is_complete and has_finished(writer):
                self.warn(file.path, "was not committed by its writer, so the transaction does it")
                self.files.append(file)
            else:
                self.warn(file.path, "has autocommit=False, and is left for its writer to commit")


@atexit.register
def _report_unfinished() -> None:
    """Prints, because a filter for warnings must not hide the loss."""
    for batch in unfinished.copy():
        if files := batch.pending():
            lost = files[0].path + (f" and {len(files) - 1} more" if files[1:] else "")
            print(f"dfs: warning: a transaction was never ended; dropped {lost}", file=sys.stderr)


os.register_at_fork(after_in_child=unfinished.clear)
