"""One session per process and options. fsspec alone would create one per thread."""

import atexit
import errno
import os
import threading
from typing import NamedTuple

from ._native import Session


class Options(NamedTuple):
    nodes: str | None
    secret_file: str | None
    cache_bytes: int
    timeout: float
    compress: bool
    # Whether `secret_file` is from the environment, and so yields to the secret of a mount.
    secret_yields: bool


_sessions: dict[Options, Session] = {}
# The sessions whose last probe has failed.
_unreachable: set[Options] = set()
_connecting = threading.Lock()
atexit.register(_sessions.clear)


def _is_usable(session: Session, options: Options) -> bool:
    # A restarted cluster may have other addresses or another key, so in an outage, only a new
    # connection can tell. The old one stays until that succeeds, in case the outage ends.
    if options in _unreachable and not session.is_responsive():
        _unreachable.discard(options)
        return False
    try:
        exists = session.probe()
    except OSError:
        _unreachable.add(options)
        raise
    _unreachable.discard(options)
    return exists


def _connect(options: Options) -> Session:
    nodes, key, cache_bytes, timeout, compress, secret_yields = options
    if secret_yields and key == os.path.abspath(os.environ.get("DFS_SECRET_FILE", "")):
        key = None  # The client reads the variable, and chooses.
    try:
        return Session(nodes, key, cache_bytes, timeout, compress)
    except OSError as error:
        # The client's messages name the options of the commands.
        text = str(error.strerror).replace("--secret-file", "secret_file=")
        text = text.replace("--nodes", "nodes=")
        if error.errno == errno.EIO:
            text += "; start a dfs.LocalCluster(), or name a cluster with nodes= or DFS_NODES"
        raise OSError(error.errno, text) from None


def has(options: Options) -> bool:
    return options in _sessions


def get(options: Options) -> Session:
    """Replaces a session whose cluster has ended. Open files keep the old one, and fail."""
    if (old := _sessions.get(options)) and _is_usable(old, options):
        return old
    # The lock only avoids surplus connections. Without a limit on the wait, the threads' timeouts
    # would add up in an outage, and a child would hang if it was forked at the wrong moment.
    is_locked = _connecting.acquire(timeout=1)
    try:
        if _sessions.get(options) in (old, None):
            new = _connect(options)
            if old and not new.may_replace(old):
                raise OSError(errno.EIO, "the cluster does not respond; name another with nodes=")
            if _sessions.get(options) in (old, None):
                _sessions[options] = new
        return _sessions[options]
    finally:
        if is_locked:
            _connecting.release()


def forget(nodes: str) -> None:
    for options in list(_sessions):
        if options.nodes == nodes:
            _sessions.pop(options, None)
