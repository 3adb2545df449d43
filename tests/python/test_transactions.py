"""A write that returns is there, and one that raises leaves the old file, whatever others do."""

import asyncio
import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import dfs
from support import Script, in_child

pytestmark = pytest.mark.filterwarnings("error:dfs")


@pytest.mark.parametrize("fails", [False, True])
def test_overlapping_transactions_of_threads(fs: dfs.FileSystem, fails: bool) -> None:
    fs.pipe({"/first": b"old", "/second": b"old"})
    has_begun, may_end = threading.Event(), threading.Event()

    def second() -> None:
        with fs.transaction, fs.open("/second", "wb") as file:
            file.write(b"half")
            has_begun.set()
            assert may_end.wait(30)
            file.write(b" and half")

    with ThreadPoolExecutor() as pool:
        with suppress(KeyError), fs.transaction, fs.open("/first", "wb") as file:
            file.write(b"new")
            other = pool.submit(second)
            assert has_begun.wait(30)
            if fails:
                raise KeyError
        meanwhile = fs.cat("/*")
        may_end.set()
        other.result()

    assert meanwhile == {"/first": b"old" if fails else b"new", "/second": b"old"}
    assert fs.cat("/second") == b"half and half"


def test_forked_processes_stay_outside(fs: dfs.FileSystem) -> None:
    def write(name: str) -> None:
        fs.pipe(f"/{name}/piped", b"1")
        with fs.open(f"/{name}/appended", "a") as file:
            file.write("1")
        with fs.transaction:
            fs.pipe(f"/{name}/own", b"1")

    with pytest.raises(KeyError), fs.transaction:
        fs.pipe("/dropped", b"1")
        in_child(lambda: write("child"))
        with ThreadPoolExecutor() as pool:
            assert isinstance(pool.submit(fs.end_transaction).exception(), RuntimeError)
        raise KeyError

    names = ("piped", "appended", "own")
    expected = {f"/child/{name}": b"1" for name in names}
    assert fs.cat("/", recursive=True) == expected


def test_overlapping_transactions_of_tasks(fs: dfs.FileSystem) -> None:
    async def write(count: int) -> None:
        with fs.transaction, fs.open(f"/{count}", "wb") as file:
            for _ in range(count):
                file.write(b"x")
                await asyncio.sleep(0)
        assert fs.cat(f"/{count}") == b"x" * count

    async def main() -> None:
        await asyncio.gather(write(1), write(3))

    asyncio.run(main())


def test_a_task_that_outlives_its_transaction_fails(fs: dfs.FileSystem) -> None:
    fs.pipe("/file", b"old")

    async def write() -> None:
        with fs.open("/file", "wb") as file:
            file.write(b"half")
            await asyncio.sleep(0)

    async def main() -> None:
        with pytest.raises(OSError), fs.transaction:
            task = asyncio.create_task(write())
            await asyncio.sleep(0)
        with pytest.raises(OSError):
            await task

    asyncio.run(main())
    assert fs.cat("/file") == b"old"


def test_an_inner_transaction_commits_only_its_own_files(fs: dfs.FileSystem) -> None:
    with fs.transaction:
        fs.pipe("/before", b"1")
        with fs.transaction:
            fs.pipe("/inner", b"1")
        fs.pipe("/after", b"1")
        assert fs.ls("/") == ["/inner"]

    assert fs.ls("/") == ["/after", "/before", "/inner"]


def test_a_block_that_ends_early_leaves_the_outer_one_open(fs: dfs.FileSystem) -> None:
    with fs.start_transaction():
        fs.pipe("/outer", b"1")
        with fs.transaction as inner:
            fs.pipe("/inner", b"1")
            inner.complete(commit=False)
        assert fs.ls("/") == []

    assert fs.ls("/") == ["/outer"]


def test_a_second_start_replaces_the_first(fs: dfs.FileSystem) -> None:
    fs.start_transaction()
    fs.pipe("/first", b"1")
    with pytest.warns(RuntimeWarning, match="/first is discarded"):
        fs.start_transaction()
    fs.pipe("/second", b"1")
    fs.end_transaction()

    fs.pipe("/later", b"1")
    assert fs.ls("/") == ["/later", "/second"]
    with pytest.warns(RuntimeWarning, match="no transaction"):
        fs.end_transaction()


def test_a_block_suspends_an_earlier_start(fs: dfs.FileSystem) -> None:
    fs.start_transaction()
    fs.pipe({"/before": b"1", "/inner": b"1", "/later": b"1"})
    with fs.transaction:
        fs.pipe("/inner", b"2")
    with pytest.warns(RuntimeWarning, match="abandoned"):
        fs.pipe("/later", b"2")
    assert fs.ls("/") == ["/inner", "/later"]

    fs.end_transaction()
    assert fs.cat("/*") == {"/before": b"1", "/inner": b"2", "/later": b"2"}


def test_a_start_ends_with_its_job_but_can_be_committed(fs: dfs.FileSystem) -> None:
    def abandon() -> None:
        fs.start_transaction()
        fs.pipe("/staged", b"1")

    with ThreadPoolExecutor(1) as pool:
        pool.submit(abandon)
        pool.submit(fs.pipe, "/later", b"1")
    assert fs.ls("/") == ["/later"]

    fs.end_transaction()
    assert fs.ls("/") == ["/later", "/staged"]


def test_exit_reports_an_unfinished_transaction(fs: dfs.FileSystem) -> None:
    with Script('fs.start_transaction(); fs.pipe({"/a": b"", "/b": b""})') as script:
        assert "never ended; dropped /a and 1 more" in script.communicate()[1]
    assert fs.ls("/") == []


def test_an_abandoned_checkpoint_is_freed(fs: dfs.FileSystem) -> None:
    fs.pipe("/file", b"old")
    with suppress(KeyError), fs.open("/file", "wb", autocommit=False) as file:
        file.write(b"half")
        raise KeyError

    reference = weakref.ref(file)
    del file
    gc.collect()
    assert reference() is None
    assert fs.cat("/*") == {"/file": b"old"}


@pytest.mark.parametrize("codec", [None, "gzip"])
def test_a_transaction_flushes_open_wrappers(fs: dfs.FileSystem, codec: str | None) -> None:
    with fs.transaction:
        text = fs.open("/file", "w", compression=codec)
        text.write("new")

    with fs.open("/file", "r", compression=codec) as file:
        assert file.read() == "new"


def test_a_discarded_file_cannot_be_committed(fs: dfs.FileSystem) -> None:
    with fs.transaction:
        file = fs.open("/file", "wb")
        file.discard()

    with pytest.raises(OSError, match="discarded"):
        file.commit()
    assert fs.ls("/") == []


def test_a_task_commits_its_own_file_whatever_it_inherits(fs: dfs.FileSystem) -> None:
    async def write(name: str) -> None:
        with fs.open(name, "wb", autocommit=False) as file:
            file.write(b"new")
            if name == "/failed":
                raise KeyError
        if name == "/kept":
            file.commit()

    async def main() -> None:
        with fs.transaction:
            await asyncio.gather(*map(write, ["/failed", "/kept", "/left"]), return_exceptions=True)

    with pytest.warns(RuntimeWarning, match="its writer"):
        asyncio.run(main())
    assert fs.cat("/*") == {"/kept": b"new", "/left": b"new"}


@pytest.mark.parametrize("read", ["cat", "cat_ranges", "head"])
def test_an_update_of_its_own_write_warns(fs: dfs.FileSystem, read: str) -> None:
    fs.pipe("/file", b"old")
    arguments = (["/file"], 0, None) if read == "cat_ranges" else ("/file",)

    with fs.transaction:
        fs.pipe("/file", fs.cat("/file") + b" first")
        fs.pipe("/file", b"second")
        assert getattr(fs, read)(*arguments) in (b"old", [b"old"])
        with pytest.warns(RuntimeWarning, match="does not read its own writes"):
            fs.pipe("/file", b"third")
    assert fs.cat("/file") == b"third"
