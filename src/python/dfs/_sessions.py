"""One session per process and options. fsspec alone would create one per thread."""

import atexit
import threading
from typing import NamedTuple

from ._native import Session


class Options(NamedTuple):
    nodes: str | None
    secret_file: str | None
    cache_bytes: int
    timeout: float
    compress: bool


_sessions: dict[Options, Session] = {}
_connecting = threading.Lock()
atexit.register(_sessions.clear)


def get(options: Options) -> Session:
    if session := _sessions.get(options):
        return session
    # The lock only avoids surplus connections. Without a limit on the wait, the threads' timeouts
    # would add up in an outage, and a child would hang if it was forked at the wrong moment.
    is_locked = _connecting.acquire(timeout=1)
    try:
        return _sessions.get(options) or _sessions.setdefault(options, Session(*options))
    finally:
        if is_locked:
            _connecting.release()


def forget(nodes: str) -> None:
    for options in list(_sessions):
        if options.nodes == nodes:
            _sessions.pop(options, None)
