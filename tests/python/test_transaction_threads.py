"""A transaction covers the work that its block starts, and no other."""

import _thread
import asyncio
import contextvars
import queue
import threading
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from multiprocessing.pool import ThreadPool
from typing import Any

import pytest

import dfs

pytestmark = pytest.mark.filterwarnings("error:dfs")
Work = Callable[[], object]


@contextmanager
def rolled_back(fs: dfs.FileSystem) -> Iterator[None]:
    with suppress(ArithmeticError), fs.transaction:
        yield
        raise ArithmeticError


def in_thread(work: Work) -> None:
    thread = threading.Timer(0, work)
    thread.start()
    thread.join()


def in_native_thread(work: Work) -> None:
    done = threading.Event()

    def run() -> None:
        try:
            work()
        finally:
            done.set()

    _thread.start_new_thread(run, ())
    assert done.wait(30)


async def in_executor(work: Work) -> None:
    await asyncio.get_running_loop().run_in_executor(None, work)


def write_table(fs: dfs.FileSystem, path: str, value: int = 1, library: str = "pyarrow") -> None:
    import pyarrow.parquet

    table = pyarrow.table({"day": range(4), "value": [value] * 4})
    names = {"basename_template": "{i}.parquet"}
    if library == "pyarrow":
        pyarrow.parquet.write_to_dataset(table, path, ["day"], filesystem=fs, **names)
    elif library == "pandas":
        table.to_pandas().to_parquet(f"dfs://{path}", partition_cols=["day"], **names)
    elif library == "dask":
        import dask.dataframe

        dask.dataframe.from_pandas(table.to_pandas(), 4).to_parquet(f"dfs://{path}")
    elif library == "zarr":
        import zarr

        zarr.open_array(fs.get_mapper(path), mode="a", shape=4, chunks=1, dtype=int)[:] = value
    else:
        import duckdb

        with duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 4}) as db:
            db.register_filesystem(fs)
            rows = f"(SELECT {value} AS n, range % 8 AS part FROM range(10000))"
            db.sql(f"COPY {rows} TO 'dfs://{path}' (PARTITION_BY part, OVERWRITE_OR_IGNORE)")


@pytest.mark.parametrize("library", ["pyarrow", "pandas", "duckdb", "dask", "zarr"])
def test_libraries_join(fs: dfs.FileSystem, library: str) -> None:
    if library == "duckdb":
        # pytest-xdist has a thread that could be the caller.
        warnings.filterwarnings("ignore", "dfs.*joins the open transaction")
    write_table(fs, "/table", 1, library)
    old = fs.cat(fs.find("/table"))

    with rolled_back(fs):
        write_table(fs, "/table", 2, library)
    assert fs.cat("/table", recursive=True) == old

    with fs.transaction:
        write_table(fs, "/table", 3, library)
    assert all(fs.cat(path) != old[path] for path in old if not path.endswith(".json"))


@pytest.mark.parametrize("library", ["pandas", "dask"])
def test_libraries_join_through_their_argument(fs: dfs.FileSystem, library: str) -> None:
    import dask.dataframe
    import pandas

    frame = pandas.DataFrame({"n": range(4)})
    table = dask.dataframe.from_pandas(frame, 2) if library == "dask" else frame
    own = dfs.FileSystem(timeout=30)

    with own.transaction:
        table.to_parquet("/table", filesystem=own)
        assert fs.find("/") == []
    assert pandas.read_parquet("dfs:///table").equals(frame)


def test_threads_and_pools_join(fs: dfs.FileSystem) -> None:
    def in_callback(work: Work) -> None:
        may_end = threading.Event()
        executor.submit(may_end.wait, 30).add_done_callback(lambda _: work())
        may_end.set()
        executor.submit(int).result()

    runners: list[Callable[[Work], object]] = [
        in_thread,
        in_callback,
        lambda work: in_thread(partial(in_thread, work)),
        lambda work: executor.submit(work).result(),
        lambda work: pool.apply(work),
        lambda work: pool.map(func=lambda _: work(), iterable=[1]),
        lambda work: list(pool.imap_unordered(lambda _: work(), [1])),
        lambda work: pool.apply_async(int, callback=lambda _: work()).get(),
        lambda work: asyncio.run(in_executor(work)),
        lambda work: asyncio.run(asyncio.to_thread(work)),
    ]

    with ThreadPoolExecutor(1) as executor, ThreadPool(2) as pool:
        for run in runners:
            with rolled_back(fs):
                run(partial(fs.pipe, "/dropped", b"1"))
            run(partial(fs.pipe, "/plain", b"1"))
            with fs.transaction:
                run(lambda: fs.open("/unclosed", "wb").write(b"1"))
                assert fs.ls("/") == ["/plain"]

            assert fs.cat("/*") == {"/plain": b"1", "/unclosed": b"1"}
            fs.rm("/*")


@pytest.mark.parametrize("is_main_outside", [False, True])
def test_independent_work_stays_outside(fs: dfs.FileSystem, is_main_outside: bool) -> None:
    step = threading.Barrier(2, timeout=60)

    def inside() -> None:
        with rolled_back(fs):
            pool.submit(fs.touch, "/dropped").result()
            step.wait()
            step.wait()

    def outside() -> None:
        step.wait()
        fs.touch("/own")
        in_thread(partial(fs.touch, "/child"))
        pool.submit(fs.touch, "/job").result()
        write_table(fs, "/table")
        step.wait()

    with ThreadPoolExecutor(2) as pool:
        other = pool.submit(inside if is_main_outside else outside)
        (outside if is_main_outside else inside)()
        other.result()

    assert fs.ls("/") == ["/child", "/job", "/own", "/table"] and len(fs.find("/table")) == 4


def test_concurrent_threads_share_pyarrow(fs: dfs.FileSystem) -> None:
    step = threading.Barrier(3, timeout=60)

    def write(path: str, block: Any) -> None:
        with block:
            step.wait()
            in_thread(partial(write_table, fs, path))
            step.wait()

    paths = ["/t", "/t1", "/t2"]
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(write, paths, [rolled_back(fs), fs.transaction, nullcontext()]))
    assert [len(fs.find(path)) for path in paths] == [0, 4, 4]


def test_concurrent_tasks_share_pyarrow(fs: dfs.FileSystem) -> None:
    async def write(path: str, block: Any) -> None:
        with block:
            await asyncio.sleep(0)
            write_table(fs, f"{path}/direct")
            await in_executor(partial(write_table, fs, f"{path}/job"))

    async def main() -> None:
        await asyncio.gather(write("/dropped", rolled_back(fs)), write("/kept", fs.transaction))

    asyncio.run(main())
    assert (len(fs.find("/dropped")), len(fs.find("/kept"))) == (0, 8)


def test_an_unknown_native_thread_warns(fs: dfs.FileSystem) -> None:
    with pytest.warns(RuntimeWarning, match="unclear for whom"), fs.transaction:
        in_native_thread(partial(fs.touch, "/file"))
    assert fs.ls("/") == ["/file"]


def test_an_earlier_thread_behind_a_queue_joins_only_with_the_context(fs: dfs.FileSystem) -> None:
    work: queue.Queue[Work] = queue.Queue()
    thread = threading.Thread(target=lambda: [work.get()() for _ in range(2)])
    thread.start()

    with rolled_back(fs):
        work.put(partial(fs.touch, "/kept"))
        work.put(partial(contextvars.copy_context().run, fs.touch, "/dropped"))
        thread.join()
    assert fs.ls("/") == ["/kept"]


def test_another_object_warns_unless_it_was_chosen(fs: dfs.FileSystem) -> None:
    with rolled_back(fs):
        in_thread(lambda: dfs.FileSystem(skip_instance_cache=True).touch("/chosen"))
        with pytest.warns(RuntimeWarning, match="another file system object"):
            in_thread(lambda: dfs.FileSystem().touch("/cached"))
    assert fs.ls("/") == ["/cached", "/chosen"]


def test_another_object_warns_in_the_block_itself(fs: dfs.FileSystem) -> None:
    def write(owner: dfs.FileSystem) -> None:
        with rolled_back(owner):
            dfs.FileSystem().touch("/file")

    write(dfs.FileSystem(skip_instance_cache=True))
    with pytest.warns(RuntimeWarning, match="another file system object"):
        write(dfs.FileSystem(timeout=30))
    with pytest.warns(RuntimeWarning, match="another file system object"):
        in_thread(partial(write, fs))


def test_a_write_after_the_starting_task_warns(fs: dfs.FileSystem) -> None:
    async def cell() -> None:
        fs.start_transaction()

    asyncio.run(cell())
    try:
        with pytest.warns(RuntimeWarning, match="task or cell"):
            fs.touch("/file")
        assert fs.ls("/") == ["/file"]
    finally:
        fs.end_transaction()


def test_workers_append_outside(fs: dfs.FileSystem) -> None:
    def append(path: str) -> None:
        with fs.open(path, "a") as file:
            file.write("1")

    with rolled_back(fs), ThreadPoolExecutor() as pool:
        pool.submit(append, "/log").result()
        fs.touch("/staged")
        assert isinstance(pool.submit(append, "/staged").exception(), ValueError)
        with pytest.raises(ValueError):
            append("/log")
    assert fs.cat("/*") == {"/log": b"1"}


@pytest.mark.parametrize("fails", [False, True])
def test_a_thread_outlives_its_transaction(fs: dfs.FileSystem, fails: bool) -> None:
    fs.pipe("/file", b"old")
    step = threading.Barrier(2, timeout=30)

    def write() -> None:
        with pytest.raises(OSError) if fails else nullcontext(), fs.open("/file", "wb") as file:
            file.write(b"half")
            step.wait()
            step.wait()
            file.write(b" and half")
        fs.pipe("/later", b"1")

    warning = "rolled back" if fails else "appears once closed"
    with pytest.warns(RuntimeWarning, match=warning), ThreadPoolExecutor() as pool:
        with rolled_back(fs) if fails else fs.transaction:
            job = pool.submit(write)
            step.wait()
        meanwhile = fs.cat("/file")
        step.wait()
        job.result()

    assert meanwhile == b"old"
    assert fs.cat("/*") == {"/file": b"old" if fails else b"half and half", "/later": b"1"}
