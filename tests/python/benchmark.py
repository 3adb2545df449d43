"""Compares the CPU time of the package with that of a cold mount. Needs FUSE and psutil.

Usage: python benchmark.py [ROUNDS=3]

Each measurement has a new client or mount. It counts this process, the mount and three nodes
(loopback, encrypted, two replicas). The table shows medians.
"""

import ctypes
import itertools
import os
import random
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

import dfs
from support import MIB, mounted, run_script

BATCH = 64


class Mount:
    """The calls of `dfs.FileSystem` that the workloads use."""

    def __init__(self, root: str) -> None:
        self.root = root

    def open(self, path: str, mode: str = "rb") -> Any:
        return open(self.root + path, mode, buffering=0)

    def cat_file(self, path: str) -> Any:
        with self.open(path) as file:
            return file.read()

    def cat(self, paths: list[str]) -> dict[str, bytes]:
        return {path: self.cat_file(path) for path in paths}

    def pipe(self, files: dict[str, bytes]) -> None:
        create(self, files)


def batches(files: dict[str, bytes]) -> list[dict[str, bytes]]:
    items = list(files.items())
    return [dict(items[start : start + BATCH]) for start in range(0, len(items), BATCH)]


def read_singly(fs: Any, files: dict[str, bytes]) -> None:
    for path, data in files.items():
        assert len(fs.cat_file(path)) == len(data)


def read_batches(fs: Any, files: dict[str, bytes]) -> None:
    for batch in batches(files):
        assert sum(map(len, fs.cat(list(batch)).values())) == sum(map(len, batch.values()))


def open_and_read(fs: Any, files: dict[str, bytes]) -> None:
    for path, data in files.items():
        with fs.open(path) as file:
            assert len(file.read()) == len(data)


def stream_in(fs: Any, files: dict[str, bytes]) -> None:
    buffer = bytearray(MIB)
    for path, data in files.items():
        with fs.open(path) as file:
            while file.readinto(buffer):
                pass
            assert file.tell() == len(data)


def write_batches(fs: Any, files: dict[str, bytes]) -> None:
    for batch in batches(files):
        fs.pipe(batch)


def create(fs: Any, files: dict[str, bytes]) -> None:
    for path, data in files.items():
        with fs.open(path, "wb") as file:
            for start in range(0, len(data), MIB):
                file.write(memoryview(data)[start : start + MIB])
            if isinstance(fs, Mount):
                os.fsync(file)


@dataclass
class Workload:
    name: str
    run: Callable[[Any, dict[str, bytes]], None]
    count: int
    size: int


WORKLOADS = [
    Workload("read 4 KiB files singly", read_singly, 6400, 4096),
    Workload("read 4 KiB files in batches", read_batches, 6400, 4096),
    Workload("read 150 kB files in batches", read_batches, 1500, 150_000),
    Workload("open and read 150 kB files", open_and_read, 1500, 150_000),
    Workload("write 4 KiB files singly", create, 1280, 4096),
    Workload("write 4 KiB files in batches", write_batches, 1280, 4096),
    Workload("read a stream", stream_in, 1, 256 * MIB),
    Workload("write a stream", create, 1, 256 * MIB),
]
# Clients with different options share no session, and therefore no cache.
timeouts = itertools.count(60)


def cpu_seconds(pid: int) -> float:
    clock = ctypes.c_int()
    assert ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)) == 0
    return time.clock_gettime(clock.value)


def generate(workload: Workload, directory: str) -> dict[str, bytes]:
    dfs.FileSystem().mkdir(directory)
    return {f"{directory}/{n}": os.urandom(workload.size) for n in range(workload.count)}


def measure(workload: Workload, fs: Any, stored: dict[str, bytes], pids: list[int]) -> float:
    """Returns microseconds per file, or per MiB of a stream."""
    files = dict(random.sample(list(stored.items()), len(stored)))
    files = files or generate(workload, f"/{os.urandom(8).hex()}")
    before = sum(map(cpu_seconds, pids))
    workload.run(fs, files)
    seconds = sum(map(cpu_seconds, pids)) - before
    return seconds * 1e6 / workload.count / max(1, workload.size // MIB)


def compare(workload: Workload, rounds: int) -> None:
    mount_times, client_times = [], []
    for _ in range(rounds):
        # A new cluster, so that the files of earlier rounds take no space.
        with dfs.LocalCluster("5GiB", 3) as cluster, tempfile.TemporaryDirectory() as root:
            pids = [os.getpid(), *(node.pid for node in cluster.processes)]
            stored = {} if workload.run in (create, write_batches) else generate(workload, "/in")
            dfs.FileSystem().pipe(stored)
            with mounted(Path(root)) as mount:
                mount_times.append(measure(workload, Mount(root), stored, [*pids, mount]))
            fs = dfs.FileSystem(timeout=next(timeouts))
            fs.exists("/")
            client_times.append(measure(workload, fs, stored, pids))
    theirs, ours = median(mount_times), median(client_times)
    print(f"| {workload.name} | {theirs:.0f} | {ours:.0f} | {ours / theirs:.2f} |", flush=True)


IDLE_MEMORY = """
    def private_kib():
        return int(open("/proc/self/status").read().split("RssAnon:")[1].split()[0])
    before = private_kib()
    fs.exists("/")
    print(f"An idle client takes {private_kib() - before} KiB of anonymous memory.")
"""

if __name__ == "__main__":
    print("| CPU µs per file or MiB | mount | package | ratio |\n| --- | --- | --- | --- |")
    for each in WORKLOADS:
        compare(each, int(sys.argv[1]) if sys.argv[1:] else 3)
    with dfs.LocalCluster("768MiB", 3):
        print(run_script(IDLE_MEMORY))
