"""Tracks on whose behalf a thread works.

asyncio passes context variables on to the tasks that it starts, but threads and thread pools do
not, and Python does not record who gave them their work. So `_wrappers` hands their functions over
as `Bound` ones, which propagate only `scope`.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from traceback import walk_stack
from types import FrameType
from typing import Any, TypeAlias

from ._native import thread_id
from ._native_threads import function_name

Worker: TypeAlias = "asyncio.Task[Any] | Job | threading.Thread"

_EXECUTOR_JOB = "concurrent.futures.thread.run"
_CALLBACK_LOOP = "concurrent.futures._base._invoke_callbacks"
_POOL_LOOPS = {f"multiprocessing.pool.{name}" for name in ("worker", "mapstar", "starmapstar")}

# The transactions that some code has inherited or begun. The innermost is last.
scope: ContextVar[tuple[Any, ...]] = ContextVar("dfs_transactions", default=())
# By thread or greenlet, because one thread cannot read the context variables of another.
_jobs: dict[int, Job] = {}


def _current_greenlet() -> Any:
    """None, unless gevent or eventlet has replaced Python's threads with greenlets."""
    is_patched = threading.get_ident() != thread_id()
    return module.getcurrent() if is_patched and (module := sys.modules.get("greenlet")) else None


def is_spawned_greenlet() -> bool:
    greenlet = _current_greenlet()
    return greenlet is not None and greenlet.parent is not None


class Place:
    """Where the caller runs: a thread of the operating system, and perhaps one of its greenlets."""

    def __init__(self) -> None:
        self.thread, self._greenlet = thread_id(), _current_greenlet()

    def is_running_on(self, thread: int) -> bool:
        greenlet = self._greenlet
        is_paused = greenlet is not None and (greenlet.dead or greenlet.gr_frame is not None)
        return thread == self.thread and not is_paused

    def is_current(self) -> bool:
        return self.is_running_on(thread_id())

    def has_spawned_caller(self) -> bool:
        """Whether the caller's greenlet descends from this one. Only gevent keeps that record."""
        greenlet = _current_greenlet()
        while spawner := getattr(greenlet, "spawning_greenlet", None):
            if (greenlet := spawner()) is self._greenlet:
                return True
        return False


class Job:
    """One call of a function that was handed to another thread."""

    def __init__(self, inherited: tuple[Any, ...]) -> None:
        self.inherited, self.place, self.is_done = inherited, Place(), False


def current_worker() -> Worker:
    with suppress(RuntimeError):
        if task := asyncio.current_task():
            return task
    return _jobs.get(threading.get_ident()) or threading.current_thread()


def has_finished(worker: Worker) -> bool:
    if isinstance(worker, threading.Thread):
        return worker not in threading.enumerate()  # `is_alive` can raise for a native thread.
    return worker.is_done if isinstance(worker, Job) else worker.done()


def inherited_by(thread: int) -> tuple[Any, ...]:
    running = (job for job in _jobs.copy().values() if job.place.is_running_on(thread))
    return next((job.inherited for job in running), ())


def unbound_job() -> FrameType | None:
    """The frame of the caller's job or callback, if that was handed over without the wrappers.

    It has no `Job`, and shares its context with whatever else its thread runs.
    """
    # A process pool runs the same loops in main threads, and a `ThreadPool` whose threads were
    # bound is newer than the wrappers.
    is_main = threading.current_thread() is threading.main_thread()
    may_be_in_pool = not is_main and threading.get_ident() not in _jobs

    callee = None
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_code is Bound.__call__.__code__:
            break
        if (name := function_name(frame)) == _EXECUTOR_JOB:
            return frame
        if name == _CALLBACK_LOOP or (may_be_in_pool and name in _POOL_LOOPS):
            return callee
        callee = frame
    return None


def own_scope() -> tuple[Any, ...]:
    """The caller's part of `scope`. An unbound job does not inherit from its thread."""
    batches = scope.get()
    if not batches or not (job := unbound_job()):
        return batches

    begun_here = [each for each in batches if each.place.is_current()]
    of_thread = [each for each in begun_here if each.unbound_job is not job]
    foreign = {*inherited_by(thread_id()), *of_thread}
    return tuple(each for each in batches if each not in foreign)


def has_returned(frame: FrameType) -> bool:
    """Only `clear` can tell, even for the frame of a paused greenlet."""
    try:
        frame.clear()
    except RuntimeError:
        return False
    return True


class Bound:
    """A function that runs in the scope of the code that handed it over."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.__wrapped__, self._scope = function, own_scope()

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        thread, job = threading.get_ident(), Job(self._scope)
        outer, _jobs[thread] = _jobs.get(thread), job
        token = scope.set(self._scope)

        try:
            return self.__wrapped__(*args, **kwargs)
        finally:
            scope.reset(token)
            job.is_done = True
            if outer:
                _jobs[thread] = outer
            else:
                _jobs.pop(thread, None)

    def __reduce__(self) -> tuple[Any, ...]:
        """`InterpreterPoolExecutor` is a thread pool that pickles its functions."""
        return partial, (self.__wrapped__,)


os.register_at_fork(after_in_child=_jobs.clear)
