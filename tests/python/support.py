"""Processes and faults for the tests."""

import json
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import textwrap
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE
from typing import Any

import psutil

import dfs

PROGRAMS = Path(sysconfig.get_path("scripts"))
MIB = 1 << 20
CAN_MOUNT = bool(os.access("/dev/fuse", os.W_OK) and shutil.which("fusermount3"))


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.1)


def command(*arguments: str | Path) -> str:
    return subprocess.check_output([PROGRAMS / "dfs", *arguments], text=True)


def sessions() -> list[Any]:
    return list(json.loads(command("sessions", "--json")))


class Script(subprocess.Popen[str]):
    """Runs code in a new interpreter, where `pause()` waits for the test.

    `first` runs before dfs is imported.
    """

    def __init__(self, code: str, first: str = "") -> None:
        start = """
            import os, signal, sys, threading, time, dfs, fsspec
            signal.signal(signal.SIGINT, signal.default_int_handler)
            fs = dfs.FileSystem()
            def pause(message="paused"):
                print(message, flush=True)
                sys.stdin.readline()
        """
        arguments = [sys.executable, "-c", "\n".join(map(textwrap.dedent, (first, start, code)))]
        super().__init__(arguments, stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True)

    def paused(self) -> str:
        assert self.stdout and self.stderr
        line: str = self.stdout.readline()
        assert line, self.stderr.read()
        return line.strip()

    def finish(self) -> str:
        """Ends every pause, and expects success without any message."""
        output, errors = self.communicate(timeout=120)
        assert (self.returncode, errors) == (0, ""), errors
        return output.strip()

    def __exit__(self, *exception: Any) -> None:
        self.kill()
        super().__exit__(*exception)


def run_script(code: str, first: str = "") -> str:
    with Script(code, first) as script:
        return script.finish()


def in_child(work: Callable[[], object]) -> None:
    """Runs `work` in a forked process, which exits without destructors."""
    if (child := os.fork()) == 0:
        signal.alarm(60)
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0


@contextmanager
def stopped(*processes: subprocess.Popen[str]) -> Iterator[None]:
    for process in processes:
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
    try:
        yield
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)


def kill_leader(cluster: dfs.LocalCluster) -> None:
    leader = next(node["address"] for node in cluster.status()["nodes"] if node["leader"])
    cluster.processes[cluster.nodes.split(",").index(leader)].kill()


def is_running(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


@contextmanager
def mounted(directory: Path) -> Iterator[int]:
    """Mounts the current cluster, and yields the process ID."""
    arguments = [str(PROGRAMS / "dfs-mount"), "--foreground", "--log=error", str(directory)]
    with subprocess.Popen(arguments, stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: directory.is_mount() or process.poll() is not None)
            assert process.poll() is None
            yield process.pid
        finally:
            process.terminate()
