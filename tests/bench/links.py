#!/usr/bin/env python3
"""Measures throughput when the network is the limit, beside plain TCP and MooseFS if installed.

Each host is a network namespace with a node, a mount and a link that tbf limits in both directions.
Files have two replicas. Needs root, and the programs in $DFS_BIN (default: target/release).
"""

import argparse
import ctypes
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

MIB = 1 << 20
FILLER = os.urandom(MIB)
# The payload of a TCP segment with timestamps, relative to its Ethernet frame.
PAYLOAD_SHARE = 1448 / 1514
BIN = Path(os.environ.get("DFS_BIN", Path(__file__).resolve().parents[2] / "target/release"))


def run(command: str) -> None:
    subprocess.run(command.split(), check=True, stdout=subprocess.DEVNULL)


def wait_for(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting for {what}")
        time.sleep(0.1)


class Host:
    def __init__(self, number: int, mbit: int, scratch: Path) -> None:
        self.name = name = f"host{number}"
        self.address = f"198.18.0.{number + 1}"
        self.home = scratch / name
        self.point = self.home / "mnt"
        self.point.mkdir(parents=True)
        self.servers: list[subprocess.Popen[bytes]] = []
        self.client: subprocess.Popen[bytes] | None = None
        run(f"ip netns add {name}")
        run(f"ip link add {name} up master switch type veth peer name eth0 netns {name}")
        run(f"ip -n {name} address add {self.address}/24 dev eth0")
        for device in "lo", "eth0":
            run(f"ip -n {name} link set {device} up")
        run(f"ip -n {name} route replace 198.18.0.0/24 dev eth0 congctl cubic")
        shaper = f"root tbf rate {mbit}mbit burst 128kb limit"
        run(f"tc qdisc add dev {name} {shaper} 512kb")
        run(f"tc -n {name} qdisc add dev eth0 {shaper} 1500kb")

    def start(self, *command: str | Path) -> subprocess.Popen[bytes]:
        with open(self.home / "log", "ab") as log:
            enter = ["nsenter", f"--net=/run/netns/{self.name}"]
            return subprocess.Popen([*enter, *command], stdout=log, stderr=log)

    def enter(self) -> None:
        """Moves the calling thread to this host."""
        with open(f"/run/netns/{self.name}") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
                raise OSError(ctypes.get_errno(), "setns failed")

    def bytes_sent(self) -> int:
        rows = (line.split(":") for line in Path("/proc/net/dev").read_text().splitlines())
        return next(int(row[1].split()[0]) for row in rows if row[0].strip() == self.name)

    def unmount(self) -> None:
        if self.client:
            run(f"umount {self.point}")
            self.client.wait()
            self.client = None

    def stop_servers(self) -> None:
        while self.servers:
            server = self.servers.pop()
            server.kill()
            server.wait()


def block(owner: str, index: int) -> bytes:
    return f"{owner} {index}".encode().ljust(32) + FILLER[32:]


class Bench:
    def __init__(self, hosts: list[Host], mbit: int, mib: int) -> None:
        self.hosts, self.mbit, self.mib = hosts, mbit, mib

    def row(self, label: str, active: Sequence[Host], work: Callable[[Host], None]) -> None:
        before = [host.bytes_sent() for host in self.hosts]
        began = time.monotonic()
        with ThreadPoolExecutor(len(active)) as pool:
            list(pool.map(work, active))
        total = len(active) * self.mib * MIB
        speed = total / (time.monotonic() - began)
        share = speed / len(active) / (self.mbit * 1e6 / 8 * PAYLOAD_SHARE)
        sent = [(host.bytes_sent() - old) / total for host, old in zip(self.hosts, before)]
        figures = f"{speed / 1e6:6.0f} {share:8.2f} {sum(sent):10.2f} {max(sent):8.2f}"
        print(f"{len(self.hosts):5} {label:36} {figures}", flush=True)

    def write(self, host: Host, name: str) -> None:
        with open(host.point / name, "wb") as file:
            file.writelines(block(name, index) for index in range(self.mib))
            file.flush()
            os.fsync(file.fileno())

    def read(self, host: Host, name: str) -> None:
        with open(host.point / name, "rb") as file:
            if any(file.read(MIB) != block(name, index) for index in range(self.mib)):
                sys.exit(f"{host.name} read wrong data from {name}")

    def files(self, system: str, *mount: str | Path) -> None:
        hosts = self.hosts

        def remount() -> None:
            for host in hosts:
                host.unmount()
                host.client = host.start(*mount, host.point)
            wait_for("the mounts", lambda: all(host.point.is_mount() for host in hosts))

        def read_neighbor(host: Host) -> None:
            self.read(host, hosts[hosts.index(host) - 1].name)

        remount()
        self.row(f"{system}: one writes", hosts[-1:], lambda host: self.write(host, "one"))
        remount()
        self.row(f"{system}: it rereads", hosts[-1:], lambda host: self.read(host, "one"))
        self.row(f"{system}: the others read", hosts[:-1], lambda host: self.read(host, "one"))
        self.row(f"{system}: all write", hosts, lambda host: self.write(host, host.name))
        remount()
        self.row(f"{system}: all read a neighbor's file", hosts, read_neighbor)
        for step in Host.unmount, Host.stop_servers:
            for host in hosts:
                step(host)

    def tcp(self) -> None:
        def listen(host: Host) -> socket.socket:
            host.enter()
            return socket.create_server((host.address, 0))

        def receive(listener: socket.socket) -> None:
            with listener, listener.accept()[0] as connection:
                while connection.recv(MIB):
                    pass

        def send(source: Host, target: Host) -> None:
            listener = listen(target)
            source.enter()
            with ThreadPoolExecutor(1) as pool:
                with socket.create_connection(listener.getsockname()) as connection:
                    pool.submit(receive, listener)
                    for _ in range(self.mib):
                        connection.sendall(FILLER[: MIB // (len(self.hosts) - 1)])

        def scatter(source: Host) -> None:
            others = [host for host in self.hosts if host is not source]
            with ThreadPoolExecutor(len(others)) as pool:
                list(pool.map(lambda target: send(source, target), others))

        self.row("TCP: one to all", self.hosts[-1:], scatter)
        self.row("TCP: all to all", self.hosts, scatter)

    def dfs(self) -> None:
        peers = ",".join(host.address for host in self.hosts)
        options = ["--insecure", "--one-release", f"--memory={8 * self.mib}MiB", "--peers", peers]
        for host in self.hosts:
            host.servers.append(host.start(BIN / "dfs-node", "--listen", host.address, *options))

        def has_formed() -> bool:
            command = [str(BIN / "dfs"), "--nodes", peers, "status", "--json"]
            status = json.loads(subprocess.run(command, capture_output=True).stdout or "{}")
            return len(status.get("nodes", [])) == len(self.hosts) and status["repair"]["known"]

        wait_for("the cluster", has_formed)
        self.files("dfs", BIN / "dfs-mount", "-f", "--insecure", "--wait=30s", peers)

    def moosefs(self) -> None:
        if not all(map(shutil.which, ["mfsmaster", "mfschunkserver", "mfsmount"])):
            print("skipped: MooseFS is not installed", file=sys.stderr)
            return
        master = self.hosts[0]

        def daemon(host: Host, program: str, *settings: str) -> None:
            common = ["WORKING_USER=root", "WORKING_GROUP=root", "NICE_LEVEL=0"]
            config = host.home / f"{program}.cfg"
            config.write_text("\n".join([*common, f"DATA_PATH={host.home}", *settings, ""]))
            host.servers.append(host.start(program, "-f", "-c", config))

        def has_logged(host: Host, text: str) -> bool:
            return text in (host.home / "log").read_text()

        (master.home / "metadata.mfs").write_text("MFSM NEW")
        (master.home / "exports").write_text("* / rw,alldirs,maproot=0\n")
        daemon(master, "mfsmaster", f"EXPORTS_FILENAME={master.home}/exports")
        wait_for("the master", lambda: has_logged(master, "initialized properly"))
        for host in self.hosts:
            (host.home / "chunks").mkdir()
            (host.home / "disks").write_text(f"{host.home}/chunks 4GiB\n")
            disks = f"HDD_CONF_FILENAME={host.home}/disks"
            daemon(host, "mfschunkserver", disks, f"MASTER_HOST={master.address}")
        # The master assigns no chunks until the servers have scanned and reported their disks.
        time.sleep(12)
        self.files("MooseFS", "mfsmount", "-f", "-H", master.address)


def main() -> None:
    systems = {"tcp": Bench.tcp, "dfs": Bench.dfs, "moosefs": Bench.moosefs}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hosts", type=int, nargs="+", default=[3, 6, 12])
    parser.add_argument("--mbit", type=int, default=200, help="the speed of each link")
    parser.add_argument("--mib", type=int, default=128, help="the size of each file")
    parser.add_argument("--systems", nargs="+", choices=systems, default=list(systems))
    parser.add_argument("--inside", type=int, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.inside is None:
        print("Total MB/s, each active host's speed relative to its link, and bytes sent per byte.")
        print(f"hosts {'':36}   MB/s  of link  all links  busiest", flush=True)
        # All processes, mounts and links end with these namespaces.
        unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child", sys.executable]
        for count in args.hosts:
            subprocess.run([*unshare, *sys.argv, f"--inside={count}"], check=True)
        return
    run("mount -t tmpfs tmpfs /run")
    run("ip link add switch up type bridge")
    run("ip address add 198.18.0.254/24 dev switch")
    scratch = Path(tempfile.mkdtemp(dir="/run"))
    hosts = [Host(number, args.mbit, scratch) for number in range(args.inside)]
    for system in args.systems:
        systems[system](Bench(hosts, args.mbit, args.mib))


if __name__ == "__main__":
    main()
