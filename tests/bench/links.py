#!/usr/bin/env python3
"""Measures throughput when the network is the limit, beside plain TCP and MooseFS if installed.

Each host is a network namespace with a node, a mount and a link that tbf limits in both directions.
Files have two replicas. Needs root, and the programs in $DFS_BIN (default: target/release).
"""

import argparse
import os
import socket
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from hosts import Host, make_scratch, make_switch, remount, rerun_isolated, shut_down
from systems import Comparison

MIB = 1 << 20
FILLER = os.urandom(MIB)
# The payload of a TCP segment with timestamps, relative to its Ethernet frame.
PAYLOAD_SHARE = 1448 / 1514


def block(owner: str, index: int) -> bytes:
    return f"{owner} {index}".encode().ljust(32) + FILLER[32:]


class Bench(Comparison):
    def __init__(self, hosts: list[Host], mbit: int, mib: int) -> None:
        super().__init__(hosts, node_mib=8 * mib)
        self.mbit, self.mib = mbit, mib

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

        def read_neighbor(host: Host) -> None:
            self.read(host, hosts[hosts.index(host) - 1].name)

        remount(hosts, mount)
        self.row(f"{system}: one writes", hosts[-1:], lambda host: self.write(host, "one"))
        remount(hosts, mount)
        self.row(f"{system}: it rereads", hosts[-1:], lambda host: self.read(host, "one"))
        self.row(f"{system}: the others read", hosts[:-1], lambda host: self.read(host, "one"))
        self.row(f"{system}: all write", hosts, lambda host: self.write(host, host.name))
        remount(hosts, mount)
        self.row(f"{system}: all read a neighbor's file", hosts, read_neighbor)
        shut_down(hosts)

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


def main() -> None:
    systems = ["tcp", "dfs", "moosefs"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hosts", type=int, nargs="+", default=[3, 6, 12])
    parser.add_argument("--mbit", type=int, default=200, help="the speed of each link")
    parser.add_argument("--mib", type=int, default=128, help="the size of each file")
    parser.add_argument("--systems", nargs="+", choices=systems, default=systems)
    parser.add_argument("--inside", type=int, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.inside is None:
        print("Total MB/s, each active host's speed relative to its link, and bytes sent per byte.")
        print(f"hosts {'':36}   MB/s  of link  all links  busiest", flush=True)
        for count in args.hosts:
            rerun_isolated(f"--inside={count}")
        return

    scratch = make_scratch()
    make_switch()
    hosts = [Host(number, args.mbit, scratch) for number in range(args.inside)]
    for system in args.systems:
        getattr(Bench(hosts, args.mbit, args.mib), system)()


if __name__ == "__main__":
    main()
