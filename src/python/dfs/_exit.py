"""Gets native threads out of Python before it finalizes.

pyarrow's threads still read ahead and drop files after its call has returned. A thread that asks
for the GIL during finalization is either killed, which aborts the process, or parked, and then its
pool waits for it forever.
"""

import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from ._native import interrupt_threads
from ._native_threads import file_users

# A daemon thread may keep giving the library new work.
_WAIT_SECONDS_MAX = 5
# How long to expect another call from a runnable thread, which may be an unrelated one that spins.
_GRACE_SECONDS = 1
_POLL_SECONDS = 0.002
# One sample would miss a thread that waits for the GIL, since it has no frame and is not runnable.
_QUIET_SAMPLES = 3


def _is_native_thread_runnable() -> bool:
    python_threads = {
        str(thread.native_id)
        for thread in threading.enumerate()
        if not isinstance(thread, threading._DummyThread)
    }
    for task in Path("/proc/self/task").glob("*"):
        with suppress(OSError):
            state = (task / "stat").read_bytes().rpartition(b") ")[2][:1]
            if state in (b"R", b"D") and task.name not in python_threads:
                return True
    return False


def drain_native_threads() -> None:
    if "pyarrow" not in sys.modules and not file_users():
        return

    start = last_call = time.monotonic()
    seen: set[int] = set()
    quiet = 0
    try:
        while quiet < _QUIET_SAMPLES and time.monotonic() < start + _WAIT_SECONDS_MAX:
            time.sleep(_POLL_SECONDS)
            if users := file_users():
                seen.update(users)
                interrupt_threads(list(seen))
                quiet, last_call = 0, time.monotonic()
            elif time.monotonic() < last_call + _GRACE_SECONDS and _is_native_thread_runnable():
                quiet = 0
            else:
                quiet += 1
    finally:
        # Later exit handlers may use the library again.
        interrupt_threads([])
