"""A temporary cluster on this machine."""

from __future__ import annotations

import json
import os
import select
import shutil
import signal
import subprocess
import tempfile
import time
import warnings
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import Any, Self

from . import _sessions
from ._file_system import FileSystem
from ._native import default_memory, parse_size

_START_SECONDS_MAX = 60
# Leads the nodes' process group, which Ctrl-C does not reach, and kills it once Python's end of a
# pipe is closed. PR_SET_PDEATHSIG would already fire when the starting *thread* ends.
_WATCHDOG = 'trap "" HUP INT TERM; read -r _; command -p rm -rf -- "$0"; kill -KILL 0'
_SECOND_CLUSTER = (
    "another LocalCluster is still running, and existing workers and FileSystem objects keep using "
    "it; call its close() first, or restart Python"
)

_running: list[LocalCluster] = []
_outer_environment: dict[str, str | None] = {}


def _program(name: str) -> str:
    """Prefers this package's program, because its environment may not be on PATH."""
    from importlib.metadata import files  # Slow to import, and workers do not need it.

    installed = [Path(file.locate()) for file in files("dfs") or [] if file.name == name]
    installed.append(Path(__file__).parents[1] / "bin" / name)  # With `pip install --target`.
    return next((str(path) for path in installed if path.is_file()), name)


def _export() -> None:
    """Makes the newest cluster the default of this process and of its children."""
    for name, value in (_running[-1].environment if _running else _outer_environment).items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


class LocalCluster:
    """Starts `count` nodes on loopback, which divide `memory` (by default, a quarter of the RAM).

    Until `close`, this is the cluster of `dfs://` URLs, also in child processes. The nodes and
    their data end with this process, even if it is killed.
    """

    def __init__(self, memory: str | int | None = None, count: int = 1) -> None:
        if not 1 <= count <= 64:
            raise ValueError("count must be from 1 to 64")
        share = (default_memory() if memory is None else parse_size(str(memory))) // count
        if _running:
            warnings.warn(_SECOND_CLUSTER, stacklevel=2)
        self.nodes = ""
        self.processes: list[subprocess.Popen[str]] = []
        self._directory = Path(tempfile.mkdtemp(prefix="dfs-")).absolute()
        self.secret_file = str(self._directory / "secret")
        # A plain descriptor stays open while the interpreter exits and flushes files.
        watched, self._lifeline = os.pipe()
        command = ["/bin/sh", "-c", _WATCHDOG, str(self._directory)]
        self._watchdog = subprocess.Popen(
            command, stdin=watched, stdout=DEVNULL, stderr=DEVNULL, text=True, process_group=0
        )
        os.close(watched)
        if not _running:
            _outer_environment.update({name: os.environ.get(name) for name in self.environment})
        _running.append(self)
        try:
            subprocess.run(
                [_program("dfs"), "keygen", self.secret_file], check=True, capture_output=True
            )
            for _ in range(count):
                self._start_node(share, replicas=min(count, 2))
            if count >= 3:
                self._wait_for_voters()
        except BaseException:
            self.close()
            raise
        _export()

    @property
    def environment(self) -> dict[str, str]:
        """The variables that select this cluster."""
        return {"DFS_NODES": self.nodes, "DFS_SECRET_FILE": self.secret_file}

    def _start_node(self, memory: int, replicas: int) -> None:
        command = [_program("dfs-node"), "--listen=127.0.0.1:0", "--count=1", "--log=warn"]
        command += [f"--memory={memory}", f"--secret-file={self.secret_file}"]
        first = ["--bootstrap", "--one-release", f"--replicas={replicas}"]
        command += [f"--join={self.nodes}"] if self.nodes else first
        log, group = self._directory / "nodes.log", self._watchdog.pid
        with log.open("a") as errors:
            node = subprocess.Popen(
                command, stdin=DEVNULL, stdout=PIPE, stderr=errors, text=True, process_group=group
            )
        self.processes.append(node)
        assert node.stdout
        output = select.poll()
        output.register(node.stdout)
        ready = node.stdout.readline() if output.poll(_START_SECONDS_MAX * 1000) else ""
        if not ready.startswith("ready listen="):
            raise RuntimeError(f"dfs-node did not start: {log.read_text().strip()}")
        self.nodes = f"{self.nodes},{ready.split()[1].removeprefix('listen=')}".lstrip(",")

    def _wait_for_voters(self) -> None:
        """Only with three voters does the cluster survive the loss of any node."""
        deadline = time.monotonic() + _START_SECONDS_MAX
        while sum(node["voter"] for node in self.status()["nodes"]) < 3:
            if time.monotonic() > deadline:
                raise TimeoutError("the cluster did not get three voters")
            time.sleep(0.05)

    def status(self) -> dict[str, Any]:
        """The output of `dfs status --json`."""
        command, environment = [_program("dfs"), "status", "--json"], os.environ | self.environment
        done = subprocess.run(command, env=environment, capture_output=True, text=True)
        if not done.stdout:
            raise OSError(done.stderr.strip())
        return dict(json.loads(done.stdout))

    def close(self) -> None:
        """Stops the nodes, and discards their data. In a forked child, it does nothing."""
        if self not in _running:
            return
        _running.remove(self)
        _export()
        FileSystem.clear_instance_cache()
        _sessions.forget(self.nodes)
        os.killpg(self._watchdog.pid, signal.SIGKILL)
        os.close(self._lifeline)
        for process in (self._watchdog, *self.processes):
            process.communicate()
        shutil.rmtree(self._directory, ignore_errors=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


def _after_fork() -> None:
    while _running:
        os.close(_running.pop()._lifeline)


os.register_at_fork(after_in_child=_after_fork)
