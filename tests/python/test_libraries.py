"""Data libraries, used as the manual shows. The imports are slow, so each test has its own."""

import subprocess
import sys
import uuid
from pathlib import Path

import pytest

import dfs


def test_pandas(fs: dfs.FileSystem) -> None:
    import pandas

    frame = pandas.DataFrame({"n": range(20_000), "text": ["é", "b"] * 10_000})
    frame.to_parquet("dfs:///results/day1.parquet")
    assert pandas.read_parquet("dfs:///results").equals(frame)
    for url in ("dfs:///a.csv", "dfs:///a.csv.gz", "dfs:///a.csv.zip"):
        frame.to_csv(url, index=False)
        assert pandas.read_csv(url).equals(frame)
    frame.to_pickle("dfs:///a.pickle")
    assert pandas.read_pickle("dfs:///a.pickle").equals(frame)


def test_the_manual_replaces_a_table(fs: dfs.FileSystem) -> None:
    import pandas

    manual = (Path(__file__).parents[2] / "src/doc/guides/python.md").read_text()
    section = manual.split("### Replace a partitioned table")[1]
    recipe = section.split("```")[1].removeprefix("python")
    old = pandas.DataFrame({"day": range(4), "price": 1})
    old.to_parquet("dfs:///sales", partition_cols=["day"])

    exec(recipe, {"fs": fs, "uuid": uuid, "frame": old[:2].assign(price=2)})
    with pytest.raises(FileNotFoundError):
        exec(recipe, {"fs": fs, "uuid": uuid, "frame": old[:0]})

    assert list(pandas.read_parquet("dfs:///sales").price) == [2, 2]
    assert fs.ls("/") == ["/sales"]


def test_numpy(fs: dfs.FileSystem) -> None:
    import numpy

    values = numpy.arange(300_000.0).reshape(100, -1)
    with fs.open("/a.npy", "wb") as plain, fs.open("/a.npz", "wb") as archive:
        numpy.save(plain, values)
        numpy.savez(archive, values=values)
    assert (numpy.load(fs.open("/a.npy")) == values).all()
    assert (numpy.load(fs.open("/a.npz"))["values"] == values).all()


def test_pyarrow(fs: dfs.FileSystem) -> None:
    import pyarrow.parquet

    table = pyarrow.table({"n": range(100_000), "part": ["a", "b"] * 50_000})
    for _ in range(2):
        pyarrow.parquet.write_to_dataset(
            table, "/table", ["part"], filesystem=fs, existing_data_behavior="delete_matching"
        )
    read = pyarrow.parquet.read_table("/table", filesystem=fs)
    assert read.sort_by("n").to_pydict() == table.to_pydict()
    pyarrow.parquet.write_table(table, "fsspec+dfs:///one.parquet")
    assert pyarrow.parquet.read_table("fsspec+dfs:///one.parquet") == table


def test_duckdb(fs: dfs.FileSystem) -> None:
    import duckdb

    with duckdb.connect(config={"autoinstall_known_extensions": False}) as db:
        db.register_filesystem(fs)
        rows = "(SELECT range AS n, range % 4 AS part FROM range(100000))"
        db.sql(f"COPY {rows} TO 'dfs:///table' (FORMAT parquet, PARTITION_BY part)")
        for _ in range(2):
            db.sql(f"COPY {rows} TO 'dfs:///table.csv'")
        for url in ("dfs:///table/*/*.parquet", "dfs:///table.csv"):
            assert db.sql(f"SELECT sum(n) FROM '{url}'").fetchall() == [(sum(range(100_000)),)]


def test_zarr(fs: dfs.FileSystem) -> None:
    import numpy
    import zarr

    values = numpy.arange(40_000).reshape(200, 200)
    values[:100] = 0  # These chunks are not stored.
    for shards in (None, (100, 100)):
        group = zarr.open_group("dfs:///group", mode="w")
        group.create_array("a", data=values, chunks=(50, 50), shards=shards)
        read = zarr.open_group("dfs:///group", mode="r")
        assert list(read) == ["a"] and (read["a"][30:170, 5:] == values[30:170, 5:]).all()


def test_dask_example() -> None:
    example = Path(__file__).parents[2] / "examples/python/dask_shuffle.py"
    output = subprocess.check_output([sys.executable, example], text=True, timeout=240)
    assert "killed the leader" in output and "are correct" in output
