"""The file systems that programs.sh compares, what a workload costs on them, and the report."""

import argparse
import http.client
import itertools
import json
import os
import re
import resource
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
Command = Sequence[str | Path]

SCRATCH = Path(os.environ["DFS_SCRATCH"])
TOOLS = SCRATCH / "tools"
# Keeps the caller's settings and caches away from the measured programs.
ENVIRONMENT = {"PATH": os.environ["PATH"], "HOME": str(SCRATCH), "TMPDIR": str(SCRATCH)}
NODES = 3
# The network namespace is private, so every port is free.
PORTS = itertools.count(20000)


def parse_options(parser: argparse.ArgumentParser, rows: Iterable[str]) -> argparse.Namespace:
    """Adds the common options, parses the command line, and sets up the namespaces."""
    known = list(rows)
    release = Path(__file__).parents[3] / "target/release"
    add = parser.add_argument
    add("--bin", type=Path, default=release, help="directory of the programs to measure")
    add("--other", type=Path, help="directory of another release's programs, to compare with")
    add("--only", type=lambda text: text.split(","), default=known, help=",".join(known))
    add("--rounds", type=positive, default=5, help="paired rounds; by default 5")
    add("--mount-options", default="rw", help="passed as -o to the mounts of --bin")
    add("--json", type=Path, help="also write every sample to this file")
    options = parser.parse_args()
    if unknown := set(options.only) - set(known):
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}")
    for directory in filter(None, [options.bin, options.other]):
        if not (directory / "dfs-mount").exists():
            parser.error(f"{directory} has no dfs-mount")
    run(["ip", "link", "set", "lo", "up"])
    run(["mount", "-t", "tmpfs", "tmpfs", SCRATCH])
    # An ordinary user may have no access to the repository.
    TOOLS.mkdir()
    run(["mount", "--bind", os.environ["DFS_TOOLS"], TOOLS])
    return options


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def check(condition: bool, problem: str) -> None:
    if not condition:
        raise RuntimeError(problem)


def run(command: Command, **variables: str) -> str:
    environment = ENVIRONMENT | variables
    return subprocess.check_output(command, env=environment, stdin=subprocess.DEVNULL, text=True)


def new_directory() -> Path:
    directory = Path(tempfile.mkdtemp(dir=SCRATCH))
    directory.chmod(0o755)
    return directory


@contextmanager
def step(name: str, seconds: int = 600) -> Iterator[None]:
    """Shows progress, and fails if the step hangs."""
    print(name, file=sys.stderr)
    signal.signal(signal.SIGALRM, lambda *_: check(False, f"{name}: timed out"))
    signal.alarm(seconds)
    yield
    signal.alarm(0)


def rotated(items: Sequence[T], turn: int) -> list[T]:
    """Lets each item go first in turn."""
    turn %= len(items)
    return [*items[turn:], *items[:turn]]


def children_cpu() -> float:
    """The CPU time of all descendants that have been waited for."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def reclaimed_pages() -> int:
    """How many pages of files the kernel has evicted from its cache."""
    counters = dict(map(str.split, Path("/proc/vmstat").read_text().splitlines()))
    return int(counters.get("pgsteal_file", 0))


class Daemon:
    def __init__(self, command: Command, serves_metrics: bool = True) -> None:
        self.http = f"127.0.0.1:{next(PORTS)}" if serves_metrics else None
        extra = ["--log", "error", "--http", self.http] if self.http else []
        self.process = subprocess.Popen([*command, *extra], stdout=subprocess.PIPE, text=True)

    def wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            check(self.process.poll() is None, f"exited early: {self.process.args!r}")
            time.sleep(0.01)

    def wait(self) -> int:
        return self.process.wait()

    def cpu(self) -> float:
        # The value of clock_getcpuclockid(3), which Python lacks.
        return time.clock_gettime(~self.process.pid << 3 | 2)

    def metrics(self) -> Counter[str]:
        """Request counts by operation, and other unlabelled integers by name."""
        if not self.http:
            return Counter()
        connection = http.client.HTTPConnection(self.http)
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
        connection.close()
        pattern = r'^(?:\w+_seconds_count\{operation="([^"]+)"\}|(dfs_\w+)) (\d+)$'
        found = re.findall(pattern, text, re.MULTILINE)
        return Counter({operation or name: int(value) for operation, name, value in found})

    def requests(self) -> Counter[str]:
        counts = self.metrics().items()
        return Counter({kind: count for kind, count in counts if not kind.startswith("dfs_")})


class Target(ABC):
    """A file system, and the processes that serve it."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.source = new_directory()
        self.nodes: list[Daemon] = []
        self.mounts: dict[Path, Daemon] = {}

    @abstractmethod
    def attach(self, path: Path) -> Daemon:
        """Starts a process that mounts the file system."""

    def mount(self) -> Path:
        path = new_directory()
        self.mounts[path] = daemon = self.attach(path)
        daemon.wait_until(path.is_mount)
        return path

    def daemons(self) -> list[Daemon]:
        return list(self.mounts.values())

    def unmount(self) -> None:
        """Unmounts all mounts, and waits until they have flushed everything."""
        run(["umount", *self.mounts])
        for daemon in self.daemons():
            check(daemon.wait() == 0, f"a mount of {self.name} failed")
        self.mounts.clear()

    def leader(self) -> Daemon | None:
        leaders = [node for node in self.nodes if node.metrics()["dfs_node_leader"]]
        check(len(leaders) == bool(self.nodes), "the cluster has no leader")
        return next(iter(leaders), None)

    def close(self) -> None:
        for node in self.nodes:
            node.process.kill()
        for node in self.nodes:
            node.wait()
        run(["rm", "-rf", self.source])


class Passthrough(Target):
    def __init__(self, program: Path) -> None:
        super().__init__("passthrough")
        self.program = program.absolute()

    def attach(self, path: Path) -> Daemon:
        options = f"source={self.source},allow_other"
        return Daemon([self.program, "-f", "-o", options, path], serves_metrics=False)


class Cluster(Target):
    def __init__(self, name: str, programs: Path, mount_options: str = "rw") -> None:
        super().__init__(name)
        self.programs, self.mount_options = programs.absolute(), mount_options
        addresses = [f"127.0.0.1:{next(PORTS)}" for _ in range(NODES)]
        self.peers = ",".join(addresses)
        node: Command = [self.programs / "dfs-node", "--peers", self.peers, "--memory", "2GiB"]
        self.nodes = [Daemon([*node, "--listen", address]) for address in addresses]
        for daemon in self.nodes:
            assert daemon.process.stdout
            check(daemon.process.stdout.readline().startswith("ready"), "a node did not start")

    def attach(self, path: Path) -> Daemon:
        options = ["-f", "--nodes", self.peers, "-o", self.mount_options]
        return Daemon([self.programs / "dfs-mount", *options, path])


@dataclass
class Sample:
    """The cost of one run. Times are in seconds."""

    wall: float = 0
    program_cpu: float = 0
    mount_cpu: float = 0
    node_cpu: float = 0
    recalls: int = 0
    leader_requests: Counter[str] = field(default_factory=Counter)
    fuse_requests: Counter[str] = field(default_factory=Counter)

    def cpu(self) -> float:
        return self.program_cpu + self.mount_cpu + self.node_cpu


@contextmanager
def measure(target: Target) -> Iterator[Sample]:
    """Measures the body."""
    leader, mounts = target.leader(), target.daemons()

    def totals() -> tuple[float, float]:
        return sum(it.cpu() for it in mounts), sum(it.cpu() for it in target.nodes)

    def fuse_requests() -> Counter[str]:
        return sum((mount.requests() for mount in mounts), Counter())

    def at_leader() -> tuple[Counter[str], int]:
        if not leader:
            return Counter(), 0
        return leader.requests(), leader.metrics()["dfs_node_recalls_total"]

    sample = Sample()
    fuse, (requests, recalls) = fuse_requests(), at_leader()
    (mount_cpu, node_cpu), program_cpu = totals(), children_cpu()
    started = time.perf_counter()
    yield sample
    sample.wall = time.perf_counter() - started
    sample.program_cpu = children_cpu() - program_cpu
    after = totals()
    sample.fuse_requests = fuse_requests() - fuse
    sample.mount_cpu, sample.node_cpu = after[0] - mount_cpu, after[1] - node_cpu
    requests_after, recalls_after = at_leader()
    sample.leader_requests, sample.recalls = requests_after - requests, recalls_after - recalls
    check(target.leader() is leader, "the leader changed, so its counts are incomplete")


class Results:
    def __init__(self) -> None:
        # By row and target, in the order of the rounds.
        self.samples: dict[str, dict[str, list[Sample]]] = {}
        self.reclaimed_before = reclaimed_pages()

    def add(self, row: str, target: Target, sample: Sample) -> None:
        self.samples.setdefault(row, {}).setdefault(target.name, []).append(sample)

    def report(self, json_file: Path | None) -> None:
        if json_file:
            json_file.write_text(json.dumps(self.samples, default=vars) + "\n")
        print("Medians. A ratio is that target's time divided by dfs's: above 1, dfs is faster.")
        for row, targets in self.samples.items():
            print(f"\n{row:<14} wall ms  ratio (range)       CPU ms  ratio  program  mounts  nodes")
            for name, samples in sorted(targets.items()):
                print(f"  {name:<12}{format_times(samples, targets['dfs'])}")
            for name, samples in sorted(targets.items()):
                if to_leader := format_counts([it.leader_requests for it in samples]):
                    recalls = statistics.median_low(it.recalls for it in samples)
                    print(f"  {name}, requests to the leader: {to_leader}; {recalls} recalls")
                if from_kernel := format_counts([it.fuse_requests for it in samples]):
                    print(f"  {name}, FUSE requests: {from_kernel}")
        if pages := reclaimed_pages() - self.reclaimed_before:
            print(f"\nThe kernel evicted {pages} cached pages during the run, which favors tmpfs.")


def format_times(samples: list[Sample], reference: list[Sample]) -> str:
    def ms(seconds: Callable[[Sample], float]) -> float:
        return statistics.median(map(seconds, samples)) * 1000

    wall = [it.wall / dfs.wall for it, dfs in zip(samples, reference)]
    cpu = [it.cpu() / dfs.cpu() for it, dfs in zip(samples, reference)]
    return (
        f"{ms(lambda it: it.wall):8.0f}{statistics.median(wall):7.2f}"
        f" ({min(wall):.2f} to {max(wall):.2f}){ms(Sample.cpu):11.0f}{statistics.median(cpu):7.2f}"
        f"{ms(lambda it: it.program_cpu):9.0f}{ms(lambda it: it.mount_cpu):8.0f}"
        f"{ms(lambda it: it.node_cpu):7.0f}"
    )


def format_counts(rounds: list[Counter[str]]) -> str:
    """The counts of the round with the median total, so that the kinds add up."""
    counts = sorted(rounds, key=Counter.total)[(len(rounds) - 1) // 2]
    kinds = ", ".join(f"{kind} {count}" for kind, count in counts.most_common())
    return kinds and f"{counts.total()} ({kinds})"
