"""Random operations must have the results that they have on a local file system."""

import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest
from fsspec.implementations.local import LocalFileSystem

import dfs
from support import CAN_MOUNT, MIB, kill_leader, mounted

FIRST_SEED = int(os.environ.get("DFS_SEEDS_FROM", 0))
SEEDS = range(FIRST_SEED, FIRST_SEED + 3)
SIZES = [0, 1, 10, 300, 4096, 65535, 65536, 65537, 200_000]


def outcome(call: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return call(*arguments)
    except OSError as error:
        # LocalFileSystem raises some subclasses without an errno.
        return error.errno if type(error) is OSError else type(error)


def path_operation(fs: Any, root: Path, seed: float) -> Any:
    random = Random(seed)
    path, other = (str(root.joinpath(*random.choices("abé", k=random.randint(1, 3)))) for _ in "12")
    data = random.randbytes(random.choice(SIZES))

    def write(mode: str) -> Any:
        with fs.open(path, mode) as file:
            return file.write(data)

    def summary(info: dict[str, Any]) -> Any:
        return info["name"], info["type"], info["mode"], info["type"] == "file" and info["size"]

    def can_create(name: str) -> bool:
        # Below a file, LocalFileSystem reports the EEXIST of its `makedirs`, and dfs ENOTDIR.
        return not any(map(fs.isfile, Path(name).parents[:2]))

    def can_transfer() -> bool:
        # LocalFileSystem leaves new parents behind if it fails, and has shutil's own errors.
        is_taken = fs.exists(f"{other}/{Path(path).name}") or fs.isdir(path) and fs.isfile(other)
        return fs.exists(path) and can_create(other) and not is_taken and not other.startswith(path)

    operations: list[Callable[[], Any]] = [
        lambda: can_create(path) and write(random.choice(["wb", "ab", "xb", "r+b"])),
        lambda: can_create(path) and fs.pipe({path: data}),
        lambda: can_create(path) and fs.touch(path, truncate=random.random() < 0.5),
        lambda: fs.mkdir(path, create_parents=random.random() < 0.5),
        lambda: fs.makedirs(path, exist_ok=random.random() < 0.5),
        lambda: can_transfer() and fs.mv(path, other),
        lambda: can_transfer() and fs.cp_file(path, other),
        lambda: fs.rm(path, recursive=True),
        lambda: fs.rm_file(path),
        lambda: fs.rmdir(path),
        lambda: fs.cat([path, path]),
        lambda: fs.cat_file(path, random.randint(-5000, 5000)),
        lambda: fs.cat_file(path, 7, 7 + len(data)),
        lambda: (fs.exists(path), fs.isdir(path), fs.isfile(path), fs.du(path)),
        lambda: summary(fs.info(path)),
        lambda: sorted(map(summary, fs.ls(path, detail=True))),
        lambda: (fs.find(path, withdirs=True), fs.glob(f"{path}/**/a")),
    ]
    index = random.randrange(len(operations))
    return index, path, other, outcome(operations[index])


def compare_paths(root: Path, seed: int) -> None:
    fs, local, random = dfs.FileSystem(), LocalFileSystem(auto_mkdir=True), Random(seed)
    for side in (fs, local):
        side.makedirs(root, exist_ok=True)
    for _ in range(500):
        step = random.random()
        assert path_operation(fs, root, step) == path_operation(local, root, step)
    assert fs.find(root, withdirs=True) == local.find(root, withdirs=True)
    assert fs.cat(fs.find(root)) == {name: local.cat(name) for name in local.find(root)}


@pytest.mark.parametrize("seed", SEEDS)
def test_paths(tmp_path: Path, seed: int) -> None:
    compare_paths(tmp_path, seed)


def test_paths_while_the_leader_fails(tmp_path: Path) -> None:
    with dfs.LocalCluster(memory="768MiB", count=3) as cluster, ThreadPoolExecutor() as pool:
        comparison = pool.submit(compare_paths, tmp_path, FIRST_SEED)
        kill_leader(cluster)
        comparison.result()


@pytest.mark.skipif(not CAN_MOUNT, reason="needs FUSE")
def test_paths_while_a_mount_writes(fs: dfs.FileSystem, tmp_path: Path) -> None:
    mount = tmp_path / "mount"
    mount.mkdir()
    with mounted(mount), ThreadPoolExecutor() as pool:
        comparison = pool.submit(compare_paths, tmp_path / "local", FIRST_SEED)
        (mount / "out").mkdir()
        for size in range(1, 41):
            (mount / f"out/{size:02}").write_bytes(b"x" * size)
            assert [entry["size"] for entry in fs.ls("/out", True)] == list(range(1, size + 1))
            fs.pipe("/reply", fs.cat(f"/out/{size:02}"))
            assert (mount / "reply").read_bytes() == b"x" * size
        comparison.result()


def transaction_history(fs: Any, root: Path, seed: int) -> list[Any]:
    """Leaves out nested blocks, where fsspec loses the files of the outer one."""
    random, history = Random(seed), []

    def record(step: str) -> None:
        history.append((step, {path: fs.cat(path) for path in fs.find(root)}))

    def write() -> None:
        path, text = str(root / random.choice("abcde")), str(random.random())
        calls: list[Callable[[], object]] = [
            lambda: fs.pipe(path, text.encode()),
            lambda: fs.write_text(path, text),
        ]
        random.choice(calls)()

    def in_thread() -> None:
        thread = threading.Thread(target=random.choice(writers))
        thread.start()
        thread.join()

    def in_pool() -> None:
        pool.submit(write).result()

    def block() -> None:
        with suppress(KeyError), fs.transaction:
            for writer in random.choices(writers, k=random.randrange(4)):
                writer()
                record("in a block")
            if random.random() < 0.5:
                raise KeyError

    def rollback() -> None:
        fs.transaction.complete(commit=False)

    writers = [write, in_thread, in_pool]
    start, end = fs.start_transaction, fs.end_transaction
    is_started = is_suspended = False
    with ThreadPoolExecutor(2) as pool:
        for step in [*random.choices([*writers, block, start, end, rollback], k=80), rollback]:
            # Here, dfs commits the files from before the block, which fsspec has lost.
            if step == end and is_suspended:
                continue
            step()
            record(step.__name__)

            if step == block:
                is_suspended = is_started
            elif step not in writers:
                is_started, is_suspended = step == start, False
    return history


@pytest.mark.filterwarnings("ignore:dfs")
@pytest.mark.parametrize("seed", SEEDS)
def test_transactions(fs: dfs.FileSystem, tmp_path: Path, seed: int) -> None:
    local = LocalFileSystem(skip_instance_cache=True)
    assert transaction_history(fs, tmp_path, seed) == transaction_history(local, tmp_path, seed)


def file_operation(file: Any, seed: float) -> Any:
    random = Random(seed)
    size = random.choice([*SIZES, *SIZES, MIB, MIB + 1])
    buffer = bytearray(size)

    def write() -> Any:
        written = file.write(random.randbytes(size))
        if "a" in file.mode:
            file.flush()  # Until then, a buffered file cannot know its position.
        return written

    operations: list[Callable[[], Any]] = [
        write,
        write,
        lambda: file.read(random.choice([size, size, -1])),
        lambda: file.readline(random.choice([size + 1, 500])),
        lambda: (file.readinto(buffer), buffer),
        lambda: file.seek(size),
        lambda: file.seek(random.choice([size, -size]), random.choice([1, 2])),
        lambda: file.truncate(random.choice([size, None])),
        file.flush,
    ]
    index = random.randrange(len(operations))
    return index, outcome(operations[index]), file.tell()


@pytest.mark.parametrize("mode", ["rb", "wb", "ab", "r+b", "w+b", "a+b"])
@pytest.mark.parametrize("seed", SEEDS)
def test_open_files(fs: dfs.FileSystem, tmp_path: Path, mode: str, seed: int) -> None:
    random, path = Random(seed), tmp_path / "file"
    path.write_bytes(random.randbytes(2 * MIB + 5).replace(b"\0", b"\n"))
    fs.put_file(path, "/file")
    with fs.open("/file", mode) as ours, open(path, mode, buffering=0) as theirs:
        for _ in range(100):
            step = random.random()
            assert file_operation(ours, step) == file_operation(theirs, step)
    assert fs.cat("/file") == path.read_bytes()
