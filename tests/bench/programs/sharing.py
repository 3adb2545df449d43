"""Runs real programs that share files through several mounts, on dfs and on tmpfs.

The mounts run each row concurrently, and are compared with bind mounts of one tmpfs. Each
measurement gets a new cluster and new mounts. CPU time and the leader's counts run until the mounts
have exited, so they include deferred work. Each mount does this:

- ccache: compiles its share of 24 small sources into a shared cache, then builds all 24 from it.
  Checks the object files, and the counts of hits and misses.
- uv: installs four wheels through a shared cache that starts empty, then again into a second
  directory. Checks every installed file.
- diskcache: opens a shared cache (SQLite in WAL mode); 16 times in lockstep, stores a value,
  increments a counter and reads another mount's value. Checks those, and runs `Cache.check`.
- sqlite: runs and checks 500 one-row queries on a database that nobody changes.
- mpi-io: as one MPI rank, writes 300 interleaved records of 47,008 bytes to one file, then reads
  and checks another rank's.

Whenever the writer of diskcache changes machines, a one-row transaction takes six lock calls and
five writes, which all go through the log, and about eight queries. Its counts vary between rounds,
because SQLite polls for a busy lock.
"""

import argparse
import multiprocessing
import multiprocessing.connection
import random
import sqlite3
import sys
import zipfile
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import diskcache  # type: ignore[import, unused-ignore]
from harness import (
    TOOLS,
    Cluster,
    Results,
    Target,
    check,
    measure,
    new_directory,
    parse_options,
    positive,
    rotated,
    run,
    step,
)

FORK = multiprocessing.get_context("fork")


def on_each(mounts: list[Path], work: Callable[[int, Path], object]) -> None:
    """Runs `work` concurrently in one process per mount, passing the mount's index and path."""
    workers = [FORK.Process(target=work, args=it, daemon=True) for it in enumerate(mounts)]
    for worker in workers:
        worker.start()
    running = {worker.sentinel: worker for worker in workers}
    # The others may be waiting for a worker that has failed, so join them as they exit.
    while running:
        for sentinel in multiprocessing.connection.wait(list(running)):
            assert isinstance(sentinel, int)
            worker = running.pop(sentinel)
            worker.join()
            check(worker.exitcode == 0, "a worker failed")


class Row:
    """Only `run` is measured. `prepare` and `verify` each get a fresh mount."""

    def __init__(self, scale: float, mounts: int) -> None:
        self.scale, self.mounts = scale, mounts

    def scaled(self, count: int) -> int:
        return max(1, round(count * self.scale))

    def prepare(self, root: Path) -> None:
        pass

    def run(self, mounts: list[Path]) -> None:
        raise NotImplementedError

    def verify(self, root: Path) -> None:
        pass


class Ccache(Row):
    """Each mount compiles its share of the sources. Then each builds all of them from the cache."""

    def __init__(self, scale: float, mounts: int) -> None:
        super().__init__(scale, mounts)
        self.directory = new_directory()
        self.sources = [self.directory / f"{number}.c" for number in range(self.scaled(24))]
        for number, source in enumerate(self.sources):
            body = "".join(f'void f{it}(void) {{ puts("{number} {it}"); }}\n' for it in range(20))
            source.write_text(f"#include <stdio.h>\n{body}")
            run(["gcc", "-c", source, "-o", source.with_suffix(".o")])

    def build(self, index: int, root: Path, sources: list[Path]) -> None:
        output = self.directory / f"output{index}.o"
        for source in sources:
            run(["ccache", "gcc", "-c", source, "-o", output], CCACHE_DIR=f"{root}/cache")
            check(output.read_bytes() == source.with_suffix(".o").read_bytes(), "wrong object file")
            output.unlink()

    def run(self, mounts: list[Path]) -> None:
        def share(index: int) -> list[Path]:
            return self.sources[index :: self.mounts]

        def everything(index: int) -> list[Path]:
            return random.Random(index).sample(self.sources, len(self.sources))

        on_each(mounts, lambda index, root: self.build(index, root, share(index)))
        on_each(mounts, lambda index, root: self.build(index, root, everything(index)))

    def verify(self, root: Path) -> None:
        lines = run(["ccache", "--print-stats"], CCACHE_DIR=f"{root}/cache").splitlines()
        counts = {name: int(count) for name, count in map(str.split, lines)}
        found = counts["cache_miss"], counts["direct_cache_hit"] + counts["preprocessed_cache_hit"]
        expected = len(self.sources), len(self.sources) * self.mounts
        check(found == expected, f"ccache counted {found} misses and hits, not {expected}")


class Uv(Row):
    """All mounts install the same wheels at once, with an empty cache and again with a full one."""

    PASSES = "cold", "warm"

    def wheels(self) -> list[Path]:
        wheels = sorted((TOOLS / "wheels").iterdir())
        return wheels[: self.scaled(len(wheels))]

    def run(self, mounts: list[Path]) -> None:
        uv = [str(TOOLS / "packages/bin/uv"), "pip", "install", "--quiet", "--no-config"]
        uv += ["--offline", "--no-index", "--no-deps", "--python", sys.executable]

        def install(name: str, index: int, root: Path) -> None:
            target = root / f"{name}{index}"
            run([*uv, "--cache-dir", root / "cache", "--target", target, *self.wheels()])

        for name in self.PASSES:
            on_each(mounts, partial(install, name))

    def verify(self, root: Path) -> None:
        targets = [root / f"{it}{index}" for it in self.PASSES for index in range(self.mounts)]
        for wheel in self.wheels():
            with zipfile.ZipFile(wheel) as archive:
                # The installer rewrites RECORD.
                for name in (it for it in archive.namelist() if not it.endswith(("/", "/RECORD"))):
                    content = archive.read(name)
                    for target in targets:
                        check((target / name).read_bytes() == content, f"{target / name} is wrong")


class Diskcache(Row):
    """In each step, every mount stores a value, increments a counter, and reads its neighbor's
    value. The barrier keeps SQLite's busy handler from letting the mounts run one after another."""

    def steps(self) -> range:
        return range(self.scaled(16))

    @staticmethod
    def value(index: int, number: int) -> bytes:
        # diskcache stores values from 32 KiB as files, and smaller ones in its database.
        return random.Random(f"{index} {number}").randbytes(1000 if number % 4 else 50_000)

    def prepare(self, root: Path) -> None:
        diskcache.Cache(root / "cache").close()

    def run(self, mounts: list[Path]) -> None:
        barrier = FORK.Barrier(len(mounts))

        def work(index: int, root: Path) -> None:
            neighbor = (index + 1) % len(mounts)
            with diskcache.Cache(root / "cache") as cache:
                for number in self.steps():
                    cache[f"{index} {number}"] = self.value(index, number)
                    cache.incr("counter")
                    barrier.wait()
                    found = cache.get(f"{neighbor} {number}")
                    check(found == self.value(neighbor, number), "a stored value is not visible")

        on_each(mounts, work)

    def verify(self, root: Path) -> None:
        with diskcache.Cache(root / "cache") as cache:
            check(cache["counter"] == len(self.steps()) * self.mounts, "an increment was lost")
            check(not cache.check(), "the cache is inconsistent")


class Sqlite(Row):
    """Each mount looks up random rows of a database that nobody changes, one per transaction."""

    ROWS = 20_000

    @staticmethod
    def value(key: int) -> str:
        return f"{key:010}" * 10

    def prepare(self, root: Path) -> None:
        with closing(sqlite3.connect(root / "db")) as database, database:
            database.execute("create table t (key integer primary key, value text)")
            rows = ((key, self.value(key)) for key in range(self.ROWS))
            database.executemany("insert into t values (?, ?)", rows)

    def run(self, mounts: list[Path]) -> None:
        def work(index: int, root: Path) -> None:
            with closing(sqlite3.connect(f"file:{root}/db?mode=ro", uri=True)) as database:
                for key in random.Random(index).choices(range(self.ROWS), k=self.scaled(500)):
                    found = database.execute("select value from t where key = ?", [key]).fetchall()
                    check(found == [(self.value(key),)], "wrong row")

        on_each(mounts, work)


class MpiIo(Row):
    """One rank per mount writes interleaved records to one file; see ranks.c."""

    # The record size of the IO500's ior-hard, which aligns with nothing.
    RECORD_BYTES = 47_008

    def __init__(self, scale: float, mounts: int) -> None:
        super().__init__(scale, mounts)
        self.records = self.scaled(300)
        self.program = new_directory() / "ranks"
        run(["mpicc.mpich", "-O2", Path(__file__).with_name("ranks.c"), "-o", self.program])

    def run(self, mounts: list[Path]) -> None:
        mpiexec = ["mpiexec.mpich", "-launcher", "fork", "-hosts", "127.0.0.1", "-iface", "lo"]
        arguments = [self.program, self.RECORD_BYTES, self.records]
        command = [*mpiexec, "-n", len(mounts), *arguments, *(f"ufs:{it}/file" for it in mounts)]
        run([str(word) for word in command], UCX_TLS="self,sm")

    def verify(self, root: Path) -> None:
        with open(root / "file", "rb") as file:
            for number in range(self.records * self.mounts):
                expected = (number + 1).to_bytes(8, sys.byteorder) * (self.RECORD_BYTES // 8)
                check(file.read(self.RECORD_BYTES) == expected, f"record {number} is wrong")
            check(not file.read(), "the file is too long")


ROWS = {"ccache": Ccache, "uv": Uv, "diskcache": Diskcache, "sqlite": Sqlite, "mpi-io": MpiIo}


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="programs.sh sharing",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--mounts", type=positive, default=3)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the size of each row")
    options = parse_options(parser, ROWS)
    starters: list[Callable[[], Target]] = [
        lambda: Cluster("dfs", options.bin, options.mount_options),
        lambda: Target("tmpfs"),
    ]
    if options.other:
        starters.append(lambda: Cluster("other", options.other))
    rows = {name: ROWS[name](options.scale, options.mounts) for name in options.only}
    results = Results()
    for turn in range(options.rounds):
        for name, row in rows.items():
            for start in rotated(starters, turn):
                # A new cluster has no background work left over from another row.
                target = start()
                with step(f"round {turn + 1}: {name} on {target.name}"):
                    row.prepare(target.mount())
                    target.unmount()
                    mounts = [target.mount() for _ in range(options.mounts)]
                    with measure(target, unmount=True) as sample:
                        row.run(mounts)
                    row.verify(target.mount())
                    target.unmount()
                    target.close()
                results.add(name, target, sample)
    results.report(options.json)


if __name__ == "__main__":
    main()
