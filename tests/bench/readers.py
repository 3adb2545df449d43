#!/usr/bin/env python3
"""Measures cold reads of models and data sets by their usual libraries, on dfs and MooseFS.

Three hosts serve, and a fourth reads through a new mount for each row. Links have a long delay and
no rate limit. Times are in round trips, and include CPU time. Every result is compared with that of
a local copy. formats.py defines the rows.

Needs root, the programs in $DFS_BIN (default: target/release), and the Python packages lmdb, numpy,
pyarrow and safetensors. MooseFS is skipped if it is not installed.
"""

import argparse
import os
import shutil
import sys
import time
import zlib
from pathlib import Path

from delay import DistantHost
from formats import READERS, Reader
from hosts import make_scratch, make_switch, remount, rerun_isolated, shut_down
from systems import Comparison

# Long enough for read-ahead that the program did not wait for to arrive.
DRAIN_ROUND_TRIPS = 5
# Reading these opens a mount's connections. A large file would also train its read-ahead.
WARM_UP_FILES = [f"warm-up-{number}" for number in range(6)]


def digest(reader: Reader, directory: Path) -> list[tuple[int, int]]:
    """The length and checksum of each piece that the reader returns."""
    return [(len(piece), zlib.crc32(piece)) for piece in reader.read(directory / reader.file_name)]


class Readers(Comparison):
    def __init__(self, scratch: Path, millis: int, rows: list[str]) -> None:
        hosts = [DistantHost(number, 10_000, scratch, millis) for number in range(4)]
        for host in hosts:
            host.lift_limits()
        super().__init__(hosts[:3], node_mib=1024)
        self.client, self.round_trip, self.rows = hosts[3], millis / 1000, rows

        self.source = scratch / "source"
        self.source.mkdir()
        for name in WARM_UP_FILES:
            (self.source / name).write_bytes(os.urandom(32 << 10))
        for reader in (READERS[name] for name in rows):
            if not (self.source / reader.file_name).exists():
                reader.write(self.source / reader.file_name)

    def files(self, system: str, *mount: str | Path) -> None:
        remount([self.client], mount)
        for file in self.source.iterdir():
            shutil.copyfile(file, self.client.point / file.name)

        for name in self.rows:
            remount([self.client], mount)
            self.row(system, name)

        shut_down([self.client, *self.hosts])

    def row(self, system: str, name: str) -> None:
        expected = digest(READERS[name], self.source)
        for file in WARM_UP_FILES:
            (self.client.point / file).read_bytes()

        before, began = self.client.bytes_received(), time.monotonic()
        if digest(READERS[name], self.client.point) != expected:
            sys.exit(f"{name} read wrong data from {system}")
        trips = (time.monotonic() - began) / self.round_trip

        time.sleep(DRAIN_ROUND_TRIPS * self.round_trip)
        received = self.client.bytes_received() - before
        wanted = sum(length for length, _ in expected)
        print(f"{system:8} {name:12} {trips:6.0f} {received / wanted:6.2f}", flush=True)


def main() -> None:
    systems = ["dfs", "moosefs"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--millis", type=int, default=100, help="the time of a round trip")
    parser.add_argument("--systems", nargs="+", choices=systems, default=systems)
    parser.add_argument("--only", nargs="+", choices=READERS, default=list(READERS))
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.millis < 1:
        parser.error("--millis must be positive")

    if not args.inside:
        print("Time in round trips, and bytes received per byte wanted.", flush=True)
        rerun_isolated("--inside")
        return

    scratch = make_scratch()
    make_switch()
    bench = Readers(scratch, args.millis, args.only)
    for system in args.systems:
        getattr(bench, system)()


if __name__ == "__main__":
    main()
