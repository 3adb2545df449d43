#!/usr/bin/env python3
"""Counts the round trips that everyday tools wait for, on dfs, NFS 4.2 and MooseFS.

Three hosts serve, and two others mount. Each job runs without delay and then with netem's, so the
difference in time excludes CPU time. NFS exports a tmpfs; all options are defaults. Needs root, and
the programs in $DFS_BIN (default: target/release). Systems that are not installed are skipped.
"""

import argparse
import fcntl
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from hosts import Host, make_scratch, make_switch, remount, rerun_isolated, run, shut_down
from systems import Comparison

FILES = 100
REPEATS = 20
IDLE_SECONDS = 15
# Each runs in a new directory. $S has the source trees and their archives.
COPIES = {
    "tar x": "tar xf $S/tree.tar",
    "cp -a": "cp -a $S/tree .",
    "tar x under a default ACL": "tar xf $S/tree.tar",
    "rsync -aX": "rsync -aX $S/tree .",
    "unzip": "unzip -q $S/tree.zip",
    "install, then sed -i": "install -Dt tree $S/tree/*/* && sed -i s/0/1/ tree/*",
}
# A label, the number of files or operations, and the work.
Job = tuple[str, int, Callable[[], object]]


def write(path: Path, sync: bool = False) -> None:
    with open(path, "wb", buffering=0) as file:
        file.write(os.urandom(1000).hex().encode())
        if sync:
            os.fsync(file)


def jobs(source: Path, here: Path, there: Path) -> Iterator[Job]:
    """`here` and `there` are the same new directory on two hosts."""

    def shell(directory: Path, line: str) -> Callable[[], object]:
        command = ["env", f"S={source}", "sh", "-ec", f"{line}; sync ."]
        return lambda: subprocess.run(command, cwd=directory, check=True, stdout=subprocess.DEVNULL)

    def publish() -> None:
        for turn, top in enumerate([here, there] * (REPEATS // 2)):
            write(top / f"shared/{turn}.tmp")
            os.rename(top / f"shared/{turn}.tmp", top / f"shared/{turn}")

    def lock() -> None:
        for file in [one, other] * (REPEATS // 2):
            fcntl.lockf(file, fcntl.LOCK_EX)
            fcntl.lockf(file, fcntl.LOCK_UN)

    def create() -> None:
        for number in range(REPEATS):
            write(here / f"own/{number}", sync=True)

    def append() -> None:
        for _ in range(REPEATS):
            log.write(b"line\n")
            os.fsync(log)

    team = "tar x under a default ACL"
    for name in [*COPIES, "own", "shared"]:
        (here / name).mkdir(parents=True)
    # NFS 4.2 has no POSIX ACLs, so there this row is like the first.
    subprocess.run(["setfacl", "-dm", "g:100:rwx", here / team], check=False)
    for name, line in COPIES.items():
        yield name, FILES, shell(here / name, line)
    time.sleep(IDLE_SECONDS)
    yield "ls -lR elsewhere, after cp -a", FILES, shell(there / "cp -a", "ls -lR")
    yield "read all elsewhere", FILES, shell(there / "tar x", "diff -r $S/tree tree")
    yield "rm -rf elsewhere, with ACLs", FILES, shell(there / team, "rm -rf tree")
    yield "create and fsync", REPEATS, create
    with open(here / "own/log", "ab", buffering=0) as log:
        yield "append and fsync", REPEATS, append
    yield "write and rename, in turns", REPEATS, publish
    with open(here / "lock", "w") as one, open(there / "lock", "w") as other:
        yield "lock and unlock, in turns", REPEATS, lock


class RoundTrips(Comparison):
    def __init__(self, scratch: Path, millis: int) -> None:
        hosts = [Host(number, 10_000, scratch) for number in range(5)]
        super().__init__(hosts[:3], node_mib=256)
        self.clients, self.source, self.millis = hosts[3:], scratch, millis
        for number in range(FILES):
            directory = scratch / f"tree/{number // 10}"
            directory.mkdir(parents=True, exist_ok=True)
            write(directory / str(number))
        for kind in "tar", "zip":
            shutil.make_archive(str(scratch / "tree"), kind, scratch, "tree")

    def delay(self, millis: int) -> None:
        for host in [*self.hosts, *self.clients]:
            run(f"tc -n {host.name} qdisc replace dev eth0 root netem delay {millis / 2}ms")

    def files(self, system: str, *mount: str | Path) -> None:
        remount(self.clients, mount)
        # This waits for the end of NFS's grace period.
        write(self.clients[0].point / "first", sync=True)
        undelayed: dict[str, float] = {}
        for millis in 0, self.millis:
            self.delay(millis)
            tops = [host.point / str(millis) for host in self.clients]
            for label, count, work in jobs(self.source, *tops):
                began = time.monotonic()
                work()
                seconds = time.monotonic() - began
                waited = seconds - undelayed.setdefault(label, seconds)
                if millis:
                    trips = 1000 * waited / millis / count
                    print(f"{system:8} {label:32} {trips:5.1f}", flush=True)
        self.delay(0)
        shut_down([*self.clients, *self.hosts])

    def nfs(self) -> None:
        if not shutil.which("rpc.nfsd") or "nfsd" not in Path("/proc/filesystems").read_text():
            print("skipped: NFS needs nfs-kernel-server, and the module nfsd", file=sys.stderr)
            return
        server = self.hosts[0]
        for directory in server.point, "/var/lib/nfs":
            run(f"mount -t tmpfs tmpfs {directory}")
        Path("/var/lib/nfs/etab").touch()
        enter = f"nsenter --net=/run/netns/{server.name}"
        run(f"{enter} mount -t nfsd nfsd /proc/fs/nfsd")
        run(f"{enter} exportfs -io rw,fsid=0,no_root_squash 198.18.0.0/24:{server.point}")
        server.servers.append(server.start("rpc.mountd", "--foreground", "--no-nfs-version=3"))
        run(f"{enter} rpc.nfsd --no-nfs-version=3 --grace-time=10")
        try:
            # Clients with the same host name would keep taking over each other's state.
            mount = f'hostname "client$$" && mount -t nfs -o vers=4.2 {server.address}:/ "$0"'
            self.files("NFS", "unshare", "--uts", "sh", "-c", mount)
        finally:
            run(f"{enter} rpc.nfsd 0")


def load_modules(directory: Path) -> None:
    shutil.copytree(directory.resolve(), "/run/lib/modules", copy_function=os.symlink)
    run("depmod -b /run")
    run("modprobe -d /run -a bridge veth sch_tbf sch_netem nfsd nfsv4")


def main() -> None:
    systems = ["dfs", "nfs", "moosefs"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--millis", type=int, default=40, help="the time of a round trip")
    parser.add_argument("--systems", nargs="+", choices=systems, default=systems)
    parser.add_argument("--modules", type=Path, help="under tests/kernels/boot: its modules")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not args.inside:
        print("Round trips per file or operation.", flush=True)
        rerun_isolated("--inside")
        return

    scratch = make_scratch()
    if args.modules:
        load_modules(args.modules)
    make_switch()
    bench = RoundTrips(scratch, args.millis)
    bench.delay(0)
    for system in args.systems:
        getattr(bench, system)()


if __name__ == "__main__":
    main()
