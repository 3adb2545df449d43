#!/usr/bin/env python3
"""Counts the instructions that the mount process executes per operation, with Valgrind.

Each workload runs on a new mount of a three-node cluster, once with few operations and once with
many. The difference leaves out starting and stopping, and includes writeback and hashing. Unlike
times, the counts hardly depend on the machine's load.

Given two directories of programs, this fails if the second needs over 10 % more than the first.
"""

import argparse
import contextlib
import os
import random
import re
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

PAGE = 4096
FEW, MANY = 50, 550
# The work of a background flush depends on timing, so it takes many flushes to get a steady count.
MANY_CREATES = 5050
RATIO_MAX = 1.1
# Far enough apart that no read fetches another's data.
READ_SPACING = 16 * PAGE


def create(directory: Path, count: int) -> None:
    for number in range(count):
        descriptor = os.open(directory / str(number), os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        os.write(descriptor, os.urandom(PAGE))
        os.close(descriptor)


def rename(directory: Path, count: int) -> None:
    (directory / "0").touch()
    for number in range(count):
        os.rename(directory / str(number), directory / str(number + 1))


def append_and_sync(directory: Path, count: int) -> None:
    with open(directory / "log", "ab", buffering=0) as file:
        for _ in range(count):
            file.write(os.urandom(PAGE))
            os.fsync(file)


def sqlite_transaction(directory: Path, count: int) -> None:
    with contextlib.closing(sqlite3.connect(directory / "db", isolation_level=None)) as database:
        database.execute("create table t(id integer primary key, v text)")
        for number in range(count):
            database.execute("insert into t values(?, ?)", (number, "x" * 100))


def cold_read(directory: Path, count: int) -> None:
    with open(directory.parent / "data", "rb", buffering=0) as file:
        for index in random.Random(1).sample(range(MANY), count):
            os.pread(file.fileno(), PAGE, index * READ_SPACING + PAGE)


Workload = Callable[[Path, int], None]
WORKLOADS: list[Workload] = [create, rename, append_and_sync, sqlite_transaction, cold_read]


@contextlib.contextmanager
def started(command: list[str | Path], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a node or mount from its `ready` line on."""
    with open(log, "wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
    try:
        deadline = time.monotonic() + 120
        while not re.search("^ready", log.read_text(), re.MULTILINE):
            if process.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"{command} did not start:\n{log.read_text()}")
            time.sleep(0.1)
        yield process
    finally:
        process.kill()
        process.wait()


def count_instructions(
    programs: Path, options: str, work: Path, workload: Workload, count: int
) -> int:
    point, log = work / "mount", work / "mount.log"
    command: list[str | Path] = [
        "env",
        f"LD_PRELOAD={work}/cached_statx.so",
        "valgrind",
        "--tool=cachegrind",
        "--cache-sim=no",
        "--cachegrind-out-file=/dev/null",
        programs / "dfs-mount",
        "--foreground",
        # Otherwise the mount would start its guard from /proc/self/exe, which is Valgrind.
        "--supervised",
        work / "handover.sock",
        "-o",
        f"threads=0,{options}",
        point,
    ]

    try:
        with started(command, log) as mount:
            directory = point / f"{workload.__name__}{count}"
            directory.mkdir()
            workload(directory, count)
            subprocess.run(["fusermount3", "-u", point], check=True)
            mount.wait(120)
    finally:
        subprocess.run(["fusermount3", "-u", "-z", "-q", point], check=False)

    total = re.search(rf"=={mount.pid}== I +refs: +([\d,]+)", log.read_text())
    if total is None:
        sys.exit(f"Valgrind reported no count:\n{log.read_text()}")
    return int(total[1].replace(",", ""))


def measure(programs: Path, mount_options: str = "rw") -> list[float]:
    """Returns the instructions per operation of each workload."""
    with contextlib.ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (work / "mount").mkdir()
        source = Path(__file__).with_name("cached_statx.c")
        subprocess.run(["cc", "-shared", "-o", work / "cached_statx.so", source], check=True)

        first = os.environ["DFS_NODES"] = f"unix:{work}/0.sock"
        for number in range(3):
            start = ["--join", first] if number else ["--bootstrap"]
            options = [*start, "--listen", f"unix:{work}/{number}.sock", "--memory", "512MiB"]
            stack.enter_context(started([programs / "dfs-node", *options], work / f"{number}.log"))
        data = os.urandom(MANY * READ_SPACING)
        subprocess.run([programs / "dfs", "put", "-", "/data"], input=data, check=True)

        counts = []
        for workload in WORKLOADS:
            most = MANY_CREATES if workload is create else MANY
            few, many = (
                count_instructions(programs, mount_options, work, workload, n) for n in (FEW, most)
            )
            counts.append((many - few) / (most - FEW))
        return counts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("old", type=Path, nargs="?", help="release builds to compare with")
    parser.add_argument("new", type=Path, help="a directory with dfs, dfs-node and dfs-mount")
    parser.add_argument("-o", dest="options", default="rw", help="options for the new mount")
    arguments = parser.parse_args()

    new = measure(arguments.new.resolve(), arguments.options)
    old = measure(arguments.old.resolve()) if arguments.old else new

    print(f"{'thousands of instructions':26}{'old':>8}{'new':>8}{'ratio':>8}")
    for workload, before, after in zip(WORKLOADS, old, new):
        name = workload.__name__.replace("_", " ")
        print(f"{name:26}{before / 1000:8.0f}{after / 1000:8.0f}{after / before:8.2f}")
    return int(any(after > RATIO_MAX * before for before, after in zip(old, new)))


if __name__ == "__main__":
    sys.exit(main())
