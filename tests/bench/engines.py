#!/usr/bin/env python3
"""Times Spark, delta-rs and PostgreSQL on dfs, on dfs with `-o durable`, and on MooseFS.

Three hosts serve, and three others mount. Links have a delay and no rate limit. Each row is the
median of several rounds in new directories, after one that warms up the engine. The rows of every
table are counted.

Needs root, the programs in $DFS_BIN (default: target/release), Java, PostgreSQL, and the Python
packages in tests/engines/requirements.txt. MooseFS is skipped if it is not installed.
"""

import argparse
import multiprocessing
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import cached_property, partial
from pathlib import Path

from arro3.core import Array, DataType, Table
from delay import DistantHost
from deltalake import CommitProperties, DeltaTable, QueryBuilder, write_deltalake
from hosts import make_scratch, make_switch, remount, rerun_isolated, run, shut_down
from pyspark.sql import SparkSession
from systems import Comparison

CLIENTS = 3
SPARK_ROWS, SPARK_TASKS = 120_000, 8
DELTA_APPENDS = 24
POSTGRES_COMMITS = 200


def timed(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def check_rows(found: int, expected: int) -> None:
    if found != expected:
        sys.exit(f"the table has {found} rows instead of {expected}")


def append_rows(table: Path, count: int) -> None:
    # A writer can lose to every commit of the others, and by default gives up after 15.
    patient = CommitProperties(max_commit_retries=DELTA_APPENDS)
    for row in range(count):
        data = Table.from_pydict({"id": Array([row], DataType.int64())})
        write_deltalake(table, data, mode="append", commit_properties=patient)


def as_postgres(program: str, *arguments: str | Path, script: str = "") -> str:
    path = max(Path("/usr/lib/postgresql").glob(f"*/bin/{program}"))
    user = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
    return subprocess.check_output([*user, path, *arguments], input=script, text=True, cwd="/")


class Engines(Comparison):
    def __init__(self, scratch: Path, millis: int, rows: list[str], rounds: int) -> None:
        hosts = [DistantHost(number, 10_000, scratch, millis) for number in range(3 + CLIENTS)]
        for host in hosts:
            host.lift_limits()
        super().__init__(hosts[:3], node_mib=1024)

        self.clients, self.rows, self.rounds = hosts[3:], rows, rounds
        # delta-rs does not survive a fork.
        self.writers = ProcessPoolExecutor(CLIENTS, multiprocessing.get_context("spawn"))

    def files(self, system: str, *mount: str | Path) -> None:
        variants = {"durable": ["-o", "durable"]} if system == "dfs" else {}
        for label, options in {system: [], **variants}.items():
            remount(self.clients, [*mount, *options])
            for row in self.rows:
                times = [ROWS[row](self, f"{label}-{row}-{n}") for n in range(1 + self.rounds)]
                print(f"{label:8} {row:12} {statistics.median(times[1:]):6.2f}", flush=True)

        shut_down([*self.clients, *self.hosts])

    @cached_property
    def session(self) -> SparkSession:
        os.environ["SPARK_LOCAL_IP"] = "127.0.0.1"
        settings = {"spark.ui.enabled": "false", "spark.ui.showConsoleProgress": "false"}
        return SparkSession.builder.master("local[2]").config(map=settings).getOrCreate()

    def spark(self, name: str) -> float:
        """Writes a partitioned table on one host, and counts its rows on another."""
        written, read = (f"file://{client.point / name}" for client in self.clients[:2])
        ids = self.session.range(SPARK_ROWS, numPartitions=SPARK_TASKS)
        writer = ids.selectExpr("id", "id % 2 AS shard").write.partitionBy("shard")

        def job() -> None:
            writer.parquet(written)
            check_rows(self.session.read.parquet(read).count(), SPARK_ROWS)

        return timed(job)

    def delta(self, name: str, hosts: int) -> float:
        """The hosts share the appends to one table."""
        tables = [client.point / name for client in self.clients[:hosts]]
        append_rows(tables[0], 1)

        append = partial(append_rows, count=DELTA_APPENDS // hosts)
        seconds = timed(lambda: list(self.writers.map(append, tables)))

        query = QueryBuilder().register("t", DeltaTable(tables[0])).execute("SELECT id FROM t")
        check_rows(query.read_all().num_rows, 1 + DELTA_APPENDS)
        return seconds

    def postgres(self, name: str) -> float:
        """One client commits single rows."""
        data = self.clients[0].point / name
        data.mkdir()
        shutil.chown(data, "postgres")
        as_postgres("initdb", "--no-sync", "--auth=trust", data)
        as_postgres("pg_ctl", "-D", data, "-l", data / "log", "-o", "-h 127.0.0.1 -k ''", "start")

        psql = partial(as_postgres, "psql", "-XAtq", "-h", "127.0.0.1")
        psql(script="CREATE TABLE t (id serial);")
        seconds = timed(lambda: psql(script="INSERT INTO t DEFAULT VALUES;" * POSTGRES_COMMITS))

        check_rows(int(psql(script="SELECT count(*) FROM t;")), POSTGRES_COMMITS)
        as_postgres("pg_ctl", "-D", data, "-m", "immediate", "stop")
        return seconds


ROWS: dict[str, Callable[[Engines, str], float]] = {
    "spark": Engines.spark,
    "delta": partial(Engines.delta, hosts=1),
    "delta-shared": partial(Engines.delta, hosts=CLIENTS),
    "postgres": Engines.postgres,
}


def main() -> None:
    systems = ["dfs", "moosefs"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--millis", type=int, default=2, help="the time of a round trip")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--systems", nargs="+", choices=systems, default=systems)
    parser.add_argument("--only", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be positive")

    if not args.inside:
        print("Time in seconds.", flush=True)
        rerun_isolated("--inside")
        return

    scratch = make_scratch()
    # PostgreSQL does not run as root.
    scratch.chmod(0o755)
    make_switch()
    run("ip link set lo up")
    bench = Engines(scratch, args.millis, args.only, args.rounds)
    for system in args.systems:
        getattr(bench, system)()


if __name__ == "__main__":
    main()
