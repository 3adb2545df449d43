"""Threads share a file's position, and native code can rely on the GIL from `seek` to `read`."""

import operator
import os
import pickle
import re
import sys
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

import dfs

THREADS, RECORDS = 4, 2000


@pytest.fixture(autouse=True)
def frequent_switches() -> Iterator[None]:
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(interval)


def record(number: int) -> bytes:
    return b"%08d" % number


def after_seek(file: dfs.File, number: int, method: str, argument: object) -> Any:
    """Makes both calls from native code, with no bytecode between them."""
    calls = partial(file.seek, 8 * number), partial(getattr(file, method), argument)
    _, result = map(operator.call, calls)
    return result


def for_all_records(work: Callable[[int], bytes]) -> list[bytes]:
    with ThreadPoolExecutor(THREADS) as pool:
        return list(pool.map(work, range(RECORDS)))


@pytest.mark.parametrize("method", ["read", "read1", "readinto"])
def test_threads_seek_and_read(fs: dfs.FileSystem, method: str) -> None:
    def read(number: int) -> bytes:
        if method != "readinto":
            return bytes(after_seek(file, number, method, 8))
        assert after_seek(file, number, method, buffer := bytearray(8)) == 8
        return bytes(buffer)

    records = list(map(record, range(RECORDS)))
    fs.pipe("/file", b"".join(records))
    with fs.open("/file") as file:
        assert for_all_records(read) == records


def test_threads_seek_and_write(fs: dfs.FileSystem) -> None:
    def write(number: int) -> bytes:
        assert after_seek(file, number, "write", record(number)) == 8
        return record(number)

    with fs.open("/file", "wb") as file:
        records = for_all_records(write)
    assert fs.cat("/file") == b"".join(records)


@pytest.mark.parametrize("whence", [os.SEEK_CUR, os.SEEK_END])
def test_threads_append_after_a_relative_seek(fs: dfs.FileSystem, whence: int) -> None:
    def append(number: int) -> bytes:
        file.seek(0, whence)
        file.write(record(number))
        return record(number)

    with fs.open("/file", "wb") as file:
        records = for_all_records(append)
    assert sorted(re.findall(b".{8}", fs.cat("/file"))) == records


def test_wrapped_methods_behave_like_functions(fs: dfs.FileSystem) -> None:
    import cloudpickle

    fs.pipe("/file", b"data")
    with fs.open("/file") as file:
        assert pickle.loads(cloudpickle.dumps(file.read))(2) == b"da"
        assert pickle.loads(pickle.dumps(dfs.File.read))(file, 1) == b"d"
        assert weakref.WeakMethod(file.read)() == file.read


def test_a_file_moves_between_threads(fs: dfs.FileSystem) -> None:
    fs.pipe("/file", b"ab\ncd\nef\ngh")
    with fs.open("/file") as file, ThreadPoolExecutor(1) as pool:
        read = file.read
        file.seek(1)
        assert pool.submit(file.readline).result() == b"b\n"
        assert read(1) == b"c"

        pool.submit(file.seek, 6).result()
        assert (read(1), pool.submit(read, 1).result(), read()) == (b"e", b"f", b"\ngh")


def test_duckdb_sums_a_file_with_several_threads(fs: dfs.FileSystem) -> None:
    import duckdb
    import numpy
    import pyarrow.parquet

    a, b = numpy.random.default_rng(1).integers(0, 1 << 40, (2, 200_000))
    options = {"row_group_size": 10_000, "compression": "none", "use_dictionary": False}
    pyarrow.parquet.write_table(pyarrow.table({"a": a, "b": b}), "/t", filesystem=fs, **options)

    for _ in range(10):
        with duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 8}) as db:
            db.register_filesystem(fs)
            sums = db.sql("SELECT sum(a), sum(b) FROM read_parquet('dfs:///t')").fetchall()
        assert sums == [(a.sum(), b.sum())]
