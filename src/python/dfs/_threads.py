"""Tracks on whose behalf a thread works.

asyncio passes context variables on to the tasks that it starts, but threads and thread pools do
not, and Python does not record who gave them their work. So, like OpenTelemetry, this module wraps
the methods that hand work to another thread. The wrappers propagate only `scope`.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from functools import partial, wraps
from multiprocessing.pool import ThreadPool
from typing import TYPE_CHECKING, Any, TypeAlias

if TYPE_CHECKING:
    from ._batch import Batch

Function = Callable[..., Any]
# The transactions that some code has inherited or begun. The innermost is last.
Scope: TypeAlias = "tuple[Batch, ...]"
Worker: TypeAlias = "asyncio.Task[Any] | Job | threading.Thread"

scope: ContextVar[Scope] = ContextVar("dfs_transactions", default=())
# By thread ID, because one thread cannot read the context variables of another.
_jobs: dict[int, Job] = {}


class Job:
    """One call of a function that was handed to another thread."""

    def __init__(self, inherited: Scope) -> None:
        self.inherited, self.is_done = inherited, False


def current_worker() -> Worker:
    with suppress(RuntimeError):
        if task := asyncio.current_task():
            return task
    return _jobs.get(threading.get_ident()) or threading.current_thread()


def has_finished(worker: Worker) -> bool:
    if isinstance(worker, threading.Thread):
        return worker not in threading.enumerate()  # `is_alive` can raise for a native thread.
    return worker.is_done if isinstance(worker, Job) else worker.done()


def inherited_by(thread: int) -> Scope:
    return job.inherited if (job := _jobs.get(thread)) else ()


class _Bound:
    """A function that runs in the scope of the code that handed it over."""

    def __init__(self, function: Function) -> None:
        self.__wrapped__, self._scope = function, scope.get()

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


def _wrap_start(start: Function) -> Function:
    def wrapper(self: threading.Thread, /, *args: Any, **kwargs: Any) -> Any:
        if scope.get() and self.ident is None:
            bound = _Bound(self.run)

            def run() -> None:
                vars(self).pop("run", None)  # Breaks the reference cycle.
                bound()

            vars(self)["run"] = run
        return start(self, *args, **kwargs)

    return wrapper


def _wrap_submit(submit: Function) -> Function:
    def wrapper(self: object, function: Function, /, *args: Any, **kwargs: Any) -> Any:
        return submit(self, _Bound(function), *args, **kwargs)

    return wrapper


def _wrap_functions(method: Function) -> Function:
    """Binds callbacks too, because they can submit further work, as those of joblib do."""
    names = list(inspect.signature(method).parameters)

    def bind(name: str, value: Any) -> Any:
        is_function = name in ("fn", "func", "callback", "error_callback") and callable(value)
        return _Bound(value) if is_function else value

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        keywords = {name: bind(name, value) for name, value in kwargs.items()}
        return method(*map(bind, names, args), *args[len(names) :], **keywords)

    return wrapper


def _wrap_put(put: Function) -> Function:
    """A queue can feed a worker or an independent logger, so it is only a reason to warn."""

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        for batch in scope.get():
            batch.has_fed_queue = True
        return put(*args, **kwargs)

    return wrapper


def _patch(owner: type, wrap: Callable[[Function], Function], *names: str) -> None:
    for name in names:
        method = getattr(owner, name)
        setattr(owner, name, wraps(method)(wrap(method)))


# This cannot wait for the first transaction. If a pool's job abandoned that one, it would collect
# the writes of the jobs that were already queued.
_patch(threading.Thread, _wrap_start, "start")
_patch(ThreadPoolExecutor, _wrap_submit, "submit")
_patch(Future, _wrap_functions, "add_done_callback")
_patch(ThreadPool, _wrap_functions, "apply_async", "map_async", "starmap_async")
_patch(ThreadPool, _wrap_functions, "map", "starmap", "imap", "imap_unordered")
_patch(queue.Queue, _wrap_put, "put")
os.register_at_fork(after_in_child=_jobs.clear)
