"""Data libraries, used as the manual shows. The imports are slow, so each test has its own.

Each writes its data and then replaces it with less, so that leftovers would show.
"""

import pickle
import re
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import fsspec
import pytest

import dfs

MANUAL = (Path(__file__).parents[2] / "src/doc/guides/python.md").read_text()
OPTIONS = {"storage_options": {"timeout": 30}}


def recipe(heading: str) -> str:
    return MANUAL.split(f"### {heading}\n")[1].split("```")[1].removeprefix("python")


def test_every_library_of_the_manual_has_a_test() -> None:
    table = MANUAL.split("\n## Libraries\n")[1].split("\n#")[0]
    names = re.findall(r"^\| `?(\w+)", table, re.MULTILINE)[1:]
    untested = {name for name in names if f"test_{name.lower()}" not in globals()}
    assert untested == {"Ray", "torch"}  # These are too large for CI, so frameworks.py has them.


def test_pandas(fs: dfs.FileSystem) -> None:
    import pandas

    for count in (10_000, 300):
        frame = pandas.DataFrame({"n": range(2 * count), "text": ["é", "b"] * count})
        frame.to_parquet("dfs:///results/day1.parquet", **OPTIONS)
        assert pandas.read_parquet("dfs:///results", **OPTIONS).equals(frame)
        for url in ("dfs:///a.csv", "dfs:///a.csv.gz", "dfs:///a.csv.zip"):
            frame.to_csv(url, index=False)
            assert pandas.read_csv(url).equals(frame)
        frame.to_pickle("dfs:///a.pickle")
        assert pandas.read_pickle("dfs:///a.pickle").equals(frame)


def test_dask(fs: dfs.FileSystem) -> None:
    import dask.dataframe
    import pandas

    frame = dask.dataframe.from_pandas(pandas.DataFrame({"n": range(1000), "day": 1}), 4)
    frame.to_parquet("dfs:///sales", partition_on=["day"], **OPTIONS)

    # This is lazy, so the update reads the table that it replaces.
    frame = dask.dataframe.read_parquet("dfs:///sales", **OPTIONS)
    update = frame[frame.n < 300].repartition(npartitions=2)
    code = recipe("Replace a partitioned table").replace("partition_cols", "partition_on")
    exec(code, {"fs": fs, "uuid": uuid, "frame": update})

    assert list(dask.dataframe.read_parquet("dfs:///sales").compute().n) == list(range(300))


def test_the_manual_replaces_a_table(fs: dfs.FileSystem) -> None:
    import pandas

    code = recipe("Replace a partitioned table")
    old = pandas.DataFrame({"day": range(4), "price": 1})
    old.to_parquet("dfs:///sales", partition_cols=["day"])

    exec(code, {"fs": fs, "uuid": uuid, "frame": old[:2].assign(price=2)})
    with pytest.raises(FileNotFoundError):
        exec(code, {"fs": fs, "uuid": uuid, "frame": old[:0]})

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

    for count in (50_000, 300):
        table = pyarrow.table({"n": range(2 * count), "part": ["a", "b"] * count})
        pyarrow.parquet.write_to_dataset(
            table, "/table", ["part"], filesystem=fs, existing_data_behavior="delete_matching"
        )
        read = pyarrow.parquet.read_table("/table", filesystem=fs)
        assert read.sort_by("n").to_pydict() == table.to_pydict()
        pyarrow.parquet.write_table(table, "fsspec+dfs:///one.parquet")
        assert pyarrow.parquet.read_table("fsspec+dfs:///one.parquet") == table


# pytest-xdist has a thread that could be the caller.
@pytest.mark.filterwarnings("ignore:dfs.*joins the open transaction")
def test_duckdb(fs: dfs.FileSystem) -> None:
    import duckdb

    with duckdb.connect(config={"autoinstall_known_extensions": False}) as db:
        db.register_filesystem(fs)
        for count, parts in ((100_000, 4), (300, 2)):
            rows = f"(SELECT range AS n, range % {parts} AS part FROM range({count}))"
            if fs.exists("/table"):
                fs.rm("/table", recursive=True)
            db.sql(f"COPY {rows} TO 'dfs:///table' (FORMAT parquet, PARTITION_BY part)")
            with fs.transaction:
                db.sql(f"COPY {rows} TO 'dfs:///table.csv' (USE_TMP_FILE false)")
            db.sql(f"COPY {rows} TO 'dfs:///table.parquet'")
            for name in ("table/*/*.parquet", "table.csv", "table.parquet"):
                sums = db.sql(f"SELECT sum(n) FROM 'dfs:///{name}'").fetchall()
                assert sums == [(sum(range(count)),)]


def test_polars(fs: dfs.FileSystem) -> None:
    import polars
    import pyarrow.dataset

    for count in (100_000, 300):
        frame = polars.DataFrame({"n": range(count)})
        with fs.open("/table/0.parquet", "wb") as file:
            frame.write_parquet(file)
        with fs.open("/table/0.parquet") as file:
            assert polars.read_parquet(file).equals(frame)
        dataset = pyarrow.dataset.dataset("/table", filesystem=fs)
        assert polars.scan_pyarrow_dataset(dataset).collect().equals(frame)


def test_xarray(fs: dfs.FileSystem) -> None:
    import xarray

    for count in (1000, 300):
        with fs.open("/a.nc", "w+b") as file:
            xarray.Dataset({"v": ("x", [1.0] * count)}).to_netcdf(file, engine="h5netcdf")
        with fsspec.open("dfs:///a.nc") as file:
            lazy = xarray.open_dataset(file, chunks={}, engine="h5netcdf")
        # This is how Dask's worker processes get it.
        assert pickle.loads(pickle.dumps(lazy)).v.sum().compute() == count


def test_zarr(fs: dfs.FileSystem) -> None:
    import numpy
    import zarr

    for shards in (None, (100, 100)):
        values = numpy.arange(40_000).reshape(200, 200)
        values[:100] = 0  # These chunks are not stored.
        group = zarr.open_group("dfs:///group", mode="w", **OPTIONS)
        array = group.create_array("a", data=values, chunks=(50, 50), shards=shards)
        array[150:] = values[150:] = 0
        for row in range(98, 103):
            array[row] = values[row] = 1

        read = zarr.open_group("dfs:///group", mode="r")
        assert list(read) == ["a"] and (read["a"][30:170, 5:] == values[30:170, 5:]).all()


def test_the_manual_updates_an_array(fs: dfs.FileSystem) -> None:
    import zarr

    def failing_rows() -> Iterator[int]:
        yield from [0] * 8
        raise ArithmeticError

    code, names = recipe("Update a zarr array"), {"fs": fs, "uuid": uuid, "zarr": zarr}
    zarr.create_array("dfs:///array", shape=(16, 4), chunks=(4, 4), dtype="i4")[:] = -1

    exec(code, {**names, "rows": range(12)})
    assert fs.ls("/") == ["/array"]
    with pytest.raises(ArithmeticError):
        exec(code, {**names, "rows": failing_rows()})

    assert list(zarr.open_array("dfs:///array")[:, 0]) == [*range(12), *[-1] * 4]


def test_zarr_warns_in_a_transaction(fs: dfs.FileSystem) -> None:
    import zarr

    array = zarr.create_array(fs.get_mapper("/array"), shape=4, chunks=(4,), dtype="i4")
    with pytest.warns(RuntimeWarning, match="may lose an update"), fs.transaction:
        array[0] = 1
        array[1] = 1


def test_dask_example() -> None:
    example = Path(__file__).parents[2] / "examples/python/dask_shuffle.py"
    output = subprocess.check_output([sys.executable, example], text=True, timeout=240)
    assert "killed the leader" in output and "are correct" in output
