"""Threads that Python did not start, such as the pools of pyarrow and DuckDB.

They get their work outside Python, so the stacks of all threads are the only evidence about them.
"""

import gc
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import walk_stack
from types import FrameType

from ._native import thread_id

_FILE_PACKAGES = ("dfs.", "fsspec.", "pyarrow.")
# The innermost frames of threads that wait for Python code, and hence not for a library.
_IDLE = {
    "concurrent.futures.thread._worker",
    "ipykernel.iostream._watch_pipe_fd",
    "ipykernel.parentpoller.run",
    "multiprocessing.pool._handle_results",
    "multiprocessing.pool._handle_tasks",
    "multiprocessing.pool.worker",
    "selectors.select",
    "threading._shutdown",
    "threading._wait_for_tstate_lock",
    "threading.join",
    "threading.wait",
    "zmq.sugar.device",  # The heartbeat of a Jupyter kernel.
}

_gc_lock = threading.RLock()
os.register_at_fork(
    before=_gc_lock.acquire, after_in_parent=_gc_lock.release, after_in_child=_gc_lock.release
)


@contextmanager
def _without_gc() -> Iterator[None]:
    """Python 3.11 can collect garbage in `sys._current_frames`, with the list of threads locked.

    If a finalizer then yields the GIL to a thread that leaves Python, the two deadlock.
    """
    with _gc_lock:
        was_enabled = gc.isenabled()
        try:
            gc.disable()
            yield
        finally:
            if was_enabled:
                gc.enable()


def function_name(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"


def _stack(innermost: FrameType) -> list[str]:
    return [function_name(frame) for frame, _ in walk_stack(innermost)]


def is_native() -> bool:
    return isinstance(threading.current_thread(), threading._DummyThread)


def is_library_call(innermost: FrameType) -> bool:
    """Whether native code entered Python just to use a file, and not to run an application."""
    return _stack(innermost)[-1].startswith(_FILE_PACKAGES)


@_without_gc()
def file_users() -> list[int]:
    """The other native threads that are in a call to a file or a file system."""
    threads = []
    for thread, innermost in sys._current_frames().items():
        names = _stack(innermost)
        is_python = thread == thread_id() or names[-1] == "threading._bootstrap"
        if not is_python and any(name.startswith(_FILE_PACKAGES) for name in names):
            threads.append(thread)
    return threads


@_without_gc()
def dataset_writers(path: str) -> list[int]:
    """The threads that wait for pyarrow to write a dataset that contains `path`."""
    threads = []
    for thread, innermost in sys._current_frames().items():
        for frame, _ in walk_stack(innermost):
            if function_name(frame) == "pyarrow.dataset.write_dataset":
                base = str(frame.f_locals.get("base_dir")).removeprefix("dfs:").strip("/")
                if path.startswith(f"/{base}/"):
                    threads.append(thread)
    return threads


@_without_gc()
def possible_callers() -> list[int]:
    """The other threads that may be waiting for a library. DuckDB's `execute` leaves no frame."""
    return [
        thread
        for thread, frame in sys._current_frames().items()
        if thread != thread_id()
        and function_name(frame) not in _IDLE
        and not is_library_call(frame)
    ]
