"""A file system on three hosts, further hosts that run a program on it, and what that costs."""

import json
import os
import re
import select
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from delay import TapHost
from hosts import Host, make_scratch, make_switch, run, wait_for
from lockstep import Network
from systems import METRICS_PORT, Comparison
from verdict import Sample
from workloads import Program

SERVERS = 3
# The slowest rounds, on MooseFS, take about 6,000 round trips.
REPLY_SECONDS_MAX = 600
# The kinds of requests that the leader does not serve, or that come from nodes.
NOT_FOR_THE_LEADER = {"store", "fetch", "copy", "other"}
RENEWALS_PER_SECOND = 1
# Between the runs of a neighbor's command, and between the rounds of the program beside it. Pauses
# by the clock would let the two meet more often on a slow machine.
NEIGHBOR_PAUSE_STEPS, ROUND_PAUSE_STEPS = 10, 2


class Failure(Exception):
    """The row cannot continue."""


def request_counts(host: Host, process: str) -> dict[str, int]:
    """The requests that the host's `node` or `mount` has served so far, by operation."""
    pattern = rf'^dfs_{process}_request_duration_seconds_count\{{operation="(\w+)"\}} (\d+)$'
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{host.address}:{METRICS_PORT}/metrics", timeout=60) as page:
        counts = re.findall(pattern, page.read().decode(), re.MULTILINE)
    return {kind: int(count) for kind, count in counts}


class Job:
    """A long-running worker.py on one host, which runs the steps of a program in `directory`."""

    def __init__(self, host: TapHost, program: str, directory: Path) -> None:
        self.host = host
        self.log = host.home / "programs.log"
        self.failed_calls = 0

        worker = [sys.executable, str(Path(__file__).with_name("worker.py")), program]
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                ["nsenter", f"--net=/run/netns/{host.name}", *worker, directory],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log,
                bufsize=0, process_group=0,
            )

    def attempt(self, step: str, *arguments: str | int) -> str:
        """Calls a method of the program, and returns its error, if any."""
        assert self.process.stdin and self.process.stdout
        self.process.stdin.write(json.dumps([step, *arguments]).encode() + b"\n")
        if not select.select([self.process.stdout], [], [], REPLY_SECONDS_MAX)[0]:
            raise Failure(f"{step} hangs")
        if not (line := self.process.stdout.readline()):
            raise Failure(f"the program exited with {self.process.wait()} in {step}")

        reply = json.loads(line)
        self.failed_calls += reply["failed_calls"]
        return str(reply["error"])

    def do(self, step: str, *arguments: str | int) -> None:
        if error := self.attempt(step, *arguments):
            raise Failure(f"{step} failed: {error}")


# A job, and the name and the number of operations of a round that it runs.
Round = tuple[Job, str, int]


class Testbed(Comparison):
    def __init__(
        self, name: str, program: Program, situation: Callable[["Testbed"], None], options: str
    ) -> None:
        self.name, self.program, self.situation, self.options = name, program, situation, options
        self.sample = Sample()
        self.checks: list[tuple[str, int]] = []
        self.clients: list[TapHost] = []
        self.jobs: list[Job] = []
        self.mount_command: list[str | Path] = []
        self.is_dfs = False

        self.scratch = make_scratch()
        os.environ["LOCAL"] = str(self.scratch)
        make_switch()
        # A bridge otherwise takes the lowest address of its ports, which changes as they come.
        run("ip link set switch address 02:00:00:00:00:01")
        self.network = Network()
        super().__init__([self.add_host() for _ in range(SERVERS)], node_mib=256)

    def add_host(self) -> TapHost:
        host = TapHost(len(self.network.hosts), 10_000, self.scratch)
        host.lift_limits()
        # No frame is lost, but TCP would take a step that is held back for a loss.
        host.start("sysctl", "net.ipv4.tcp_early_retrans=0").wait()
        self.network.add(host)
        return host

    def files(self, system: str, *mount: str | Path) -> None:
        self.is_dfs = system == "dfs"
        self.mount_command = list(mount)
        if self.is_dfs:
            self.mount_command += ["-o", f"{self.options},{self.program.mount_options}"]

        try:
            self.situation(self)

            # A new mount has nothing cached, so it sees what the cluster has.
            checker = self.job()
            for name, count in self.checks:
                if error := checker.attempt("check", name, count):
                    raise Failure(f"wrong result: {error}")
        finally:
            self.stop_clients()

    def stop_clients(self) -> None:
        """A process with open files could hang for good, if its network went away first."""
        self.network.unplugged.clear()
        for job in self.jobs:
            with suppress(ProcessLookupError):
                os.killpg(job.process.pid, signal.SIGKILL)

        # This aborts the calls in progress.
        for host in self.clients:
            subprocess.run(["umount", "-flc", host.point], stderr=subprocess.DEVNULL)
        for job in self.jobs:
            job.process.wait(REPLY_SECONDS_MAX)

    def job(self, host: TapHost | None = None) -> Job:
        """Starts a worker in the shared tree, by default on a new host."""
        if not host:
            self.clients.append(host := self.add_host())
            metrics = [f"--http={host.address}:{METRICS_PORT}"] if self.is_dfs else []
            host.client = host.start(*self.mount_command, *metrics, host.point)
            wait_for("the mount", host.point.is_mount)

        self.jobs.append(Job(host, self.name, host.point / "tree"))
        return self.jobs[-1]

    def dfs_command(self, *arguments: str | Path) -> None:
        program = Path(self.mount_command[0]).with_name("dfs")
        nodes = ",".join(host.address for host in self.hosts)
        command = [program, "--nodes", nodes, *arguments]
        result = subprocess.run(command, capture_output=True, text=True, timeout=REPLY_SECONDS_MAX)
        if result.returncode:
            raise Failure(f"dfs {arguments[0]} exited with {result.returncode}: {result.stderr}")

    def requests(self) -> float:
        """A running total of the requests to the leader, less those that idle mounts send too."""
        if not self.is_dfs:
            return 0

        total = 0
        for host in self.hosts:
            counts = request_counts(host, "node").items()
            total += sum(count for kind, count in counts if kind not in NOT_FOR_THE_LEADER)

        return total - RENEWALS_PER_SECOND * len(self.clients) * time.monotonic()

    def fuse_requests(self, jobs: Collection[Job]) -> int:
        """A running total of the kernel's requests to the mounts of these jobs."""
        if not self.is_dfs:
            return 0

        hosts = {job.host for job in jobs}
        return sum(sum(request_counts(host, "mount").values()) for host in hosts)

    def measure(self, *sequences: Sequence[Round], beside: tuple[Job, str] | None = None) -> None:
        """Runs the sequences concurrently, each followed by a sync, and records their cost.

        Meanwhile, the job in `beside` repeats its command.
        """
        rounds = [it for sequence in sequences for it in sequence]
        jobs = {job for job, _, _ in rounds}
        self.checks += [(name, count) for _, name, count in rounds]

        def totals() -> tuple[float, int, int, int]:
            received = sum(self.network.bytes_received[job.host] for job in jobs)
            failed_calls = sum(job.failed_calls for job in jobs)
            return self.requests(), received, self.fuse_requests(jobs), failed_calls

        before = totals()
        self.network.is_stepping = True
        with self.repeating(beside):
            pool = ThreadPoolExecutor(len(sequences))
            pause = ROUND_PAUSE_STEPS if beside else 0
            steps = sum(pool.map(lambda it: self.run_rounds(it, pause), sequences))
        self.network.is_stepping = False
        requests, received, fuse, failed_calls = (new - old for new, old in zip(totals(), before))

        self.sample.operations = sum(count for _, _, count in rounds)
        self.sample.counts = {
            "trips": steps / 2,
            "requests": max(0, round(requests)),
            "KiB": round(received / 1024),
            "errors": failed_calls,
        }
        if self.is_dfs:
            self.sample.counts["FUSE"] = fuse

    def race(self, rounds: Sequence[Round]) -> None:
        """Runs the rounds concurrently, without steps. Costs then vary, so only errors count."""
        self.checks += [(name, count) for _, name, count in rounds]
        list(ThreadPoolExecutor(len(rounds)).map(lambda it: self.run_rounds([it], 0), rounds))

        self.sample.counts = {"errors": sum(job.failed_calls for job, _, _ in rounds)}

    def run_rounds(self, rounds: Sequence[Round], pause_steps: int) -> int:
        """Returns the number of steps for which the jobs waited."""

        def waited(job: Job, step: str, *arguments: str | int) -> int:
            before = self.network.idle_steps[job.host]
            if error := job.attempt(step, *arguments):
                self.sample.problem = self.sample.problem or f"{step} failed: {error}"
            return self.network.idle_steps[job.host] - before

        steps = 0
        for job, name, count in rounds:
            steps += waited(job, "run", name, count)
            self.network.await_steps(pause_steps)

        # Without this, work that a mount defers would be free.
        return steps + waited(rounds[-1][0], "shell", "sync .")

    @contextmanager
    def repeating(self, neighbor: tuple[Job, str] | None) -> Iterator[None]:
        if not neighbor:
            yield
            return

        job, command = neighbor
        stop = threading.Event()

        def repeat() -> None:
            while not stop.is_set():
                job.do("shell", command)
                self.network.await_steps(NEIGHBOR_PAUSE_STEPS)

        task = ThreadPoolExecutor(1).submit(repeat)
        try:
            yield
        finally:
            stop.set()
        task.result()
