#!/usr/bin/env python3
"""Runs IOR and mdtest with scaled-down access patterns of IO500, on dfs and MooseFS.

Four hosts have a server, a mount and two ranks each. Their links are slow and have a long delay, so
the network is the limit. MPI's own messages bypass them. IOR writes random data, because dfs would
deduplicate its default, and a rank on another host verifies it through a new mount.

Times are those that the tools report, and include IOR's fsync. Bytes are counted on all links, with
heartbeats. After a write, counting continues for some seconds, to include deferred uploads.

Needs root, the programs in $DFS_BIN (default: target/release), and on the PATH: cc, Open MPI, and
ior and mdtest 4 (https://github.com/hpc/ior). MooseFS is skipped if it is not installed.
"""

import argparse
import re
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from delay import DistantHost
from hosts import make_scratch, make_switch, remount, rerun_isolated, run, shut_down
from systems import Comparison

HOSTS, RANKS_PER_HOST = 4, 2
RANKS = HOSTS * RANKS_PER_HOST
SETTLE_SECONDS = 8
MPIRUN = (
    "mpirun --allow-run-as-root --oversubscribe --bind-to none --timeout 300 "
    "--mca pml ob1 --mca btl self,vader --mca mpi_yield_when_idle 1"
)


@dataclass
class Workload:
    # The transfers or files of each rank, and the bytes in each.
    count: int
    size: int
    options: str


IOR = {
    "ior-easy": Workload(8, 1 << 20, "-F -b 8m"),
    "ior-blocks": Workload(8, 1 << 20, "-b 8m"),
    "ior-small": Workload(40, 8000, "-b 320000"),
    "ior-hard": Workload(30, 47008, "-b 47008 -s 30"),
}
MDTEST = {
    "mdtest-easy": Workload(100, 0, "-u -L"),
    "mdtest-hard": Workload(12, 3901, "-X --dataPacketType=offset"),
}


def number_in(output: str, pattern: str) -> float:
    match = re.search(pattern, output, re.MULTILINE)
    if not match:
        sys.exit(f"no result in this output:\n{output}")
    return float(match[1])


class ParallelJobs(Comparison):
    def __init__(self, scratch: Path, mbit: int, millis: int, name: str) -> None:
        hosts = [DistantHost(number, mbit, scratch, millis) for number in range(HOSTS)]
        super().__init__(hosts, node_mib=1024)
        self.round_trip, self.name = millis / 1000, name

        self.preload = scratch / "idle_ranks.so"
        source = Path(__file__).with_name("idle_ranks.c")
        subprocess.run(["cc", "-shared", "-fPIC", source, "-o", self.preload], check=True)

    def files(self, system: str, *mount: str | Path) -> None:
        remount(self.hosts, mount)
        if self.name in IOR:
            self.ior(system, self.name, "write")
            remount(self.hosts, mount)
            self.ior(system, self.name, "read")
        else:
            self.mdtest(system, self.name)

        shut_down(self.hosts)

    def mpirun(self, program: str) -> str:
        """Runs each rank in its host's mount, and returns the output."""
        # MPI sees one machine, but the tools need the layout to pick a rank on another host.
        layout = f"IOR_FAKE_NODES={HOSTS} IOR_FAKE_TASK_PER_NODES={RANKS_PER_HOST}"
        rank = f"LD_PRELOAD={self.preload} {layout} {program}"
        groups = [f"-n {RANKS_PER_HOST} env -C {host.point} {rank}" for host in self.hosts]
        command = f"{MPIRUN} {' : '.join(groups)}".split()
        job = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)

        output = job.stdout + job.stderr
        if job.returncode or re.search("ERROR|WARNING(?!.*exists already)", output):
            sys.exit(f"{program} failed:\n{output}")
        return output

    def bytes_sent(self) -> int:
        return sum(host.bytes_sent() for host in self.hosts)

    def ior(self, system: str, name: str, phase: str) -> None:
        work = IOR[name]
        command = f"ior -C -g -k -l random -G 1 -t {work.size} {work.options} -o ./{name}"

        before = self.bytes_sent()
        if phase == "write":
            # On MooseFS, ranks that race to create the shared file can fail with EEXIST.
            (self.hosts[0].point / name).touch()
            output = self.mpirun(f"{command} -w -e -E")
            time.sleep(SETTLE_SECONDS)
        else:
            output = self.mpirun(f"{command} -r -R")
        sent = (self.bytes_sent() - before) / (RANKS * work.count * work.size)

        # The last two columns are the total time and the iteration.
        seconds = number_in(output, rf"^{phase} .* ([\d.]+) +0 *$")
        trips = seconds / self.round_trip / work.count
        print(f"{system:8} {name:12} {phase:9} {trips:6.2f} {sent:6.2f}", flush=True)

    def mdtest(self, system: str, name: str) -> None:
        work = MDTEST[name]
        phases = {"creation": "-C", "stat": "-T", "read": "-E", "removal": "-r"}
        if not work.size:
            del phases["read"]

        files = f"-F -n {work.count} -w {work.size} -e {work.size} {work.options} -d ./{name}"
        output = self.mpirun(f"mdtest -N 1 {files} {' '.join(phases.values())}")

        for phase in phases:
            trips = RANKS / number_in(output, rf"File {phase}[ :]+([\d.]+)") / self.round_trip
            print(f"{system:8} {name:12} {phase:9} {trips:6.2f}", flush=True)


def main() -> None:
    systems, rows = ["dfs", "moosefs"], [*IOR, *MDTEST]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mbit", type=int, default=50, help="the speed of each link")
    parser.add_argument("--millis", type=int, default=40, help="the time of a round trip")
    parser.add_argument("--systems", nargs="+", choices=systems, default=systems)
    parser.add_argument("--only", nargs="+", choices=rows, default=rows)
    parser.add_argument("--inside", choices=rows, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.millis < 1:
        parser.error("--millis must be positive")
    if missing := [tool for tool in ("cc", "mpirun", "ior", "mdtest") if not shutil.which(tool)]:
        sys.exit(f"not on the PATH: {', '.join(missing)}")

    if not args.inside:
        print("Time in round trips per operation of a rank, and bytes sent per byte.", flush=True)
        # Each row gets new clusters, so that background traffic for earlier rows is not counted.
        for name in args.only:
            rerun_isolated(f"--inside={name}")
        return

    scratch = make_scratch()
    make_switch()
    run("ip link set lo up")
    # Open MPI names its shared memory by process ID, so concurrent runs would collide.
    run("mount -t tmpfs tmpfs /dev/shm")

    bench = ParallelJobs(scratch, args.mbit, args.millis, args.inside)
    for system in args.systems:
        getattr(bench, system)()


if __name__ == "__main__":
    main()
