"""Jobs are killed and repeated, clusters fill up and restart, and Python keeps running."""

import errno
import gc
import gzip
import json
import os
import signal
import subprocess
import threading
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from random import Random
from typing import Any

import fsspec
import pytest

import dfs
from support import MIB, PROGRAMS, Script, command, in_child, sessions, stopped, wait_until

SEED = int(os.environ.get("DFS_SEEDS_FROM", 0))


def contents(number: int) -> bytes:
    """Starts with its own number, and often ends just after a whole piece."""
    random = Random(number)
    size = random.randrange(6) * MIB + random.choice([0, 100, 300_000])
    return number.to_bytes(8) + random.randbytes(size)


def write(method: str, path: str, data: bytes, local: Path) -> None:
    fs = dfs.FileSystem()
    if method == "pipe":
        fs.pipe(path, data)
    elif method == "put":
        fs.put(str(local), path)
    else:
        with fs.transaction if method == "transaction" else nullcontext():
            with fs.open(path, "wb") as file:
                file.write(data)


def attempt(method: str, path: str, data: bytes, local: Path, lifetime: float) -> bool:
    """Runs a task that is killed after `lifetime` seconds, unless that is 0."""
    if (child := os.fork()) == 0:
        try:
            dfs.FileSystem().ls("/")
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.setitimer(signal.ITIMER_REAL, lifetime)
            write(method, path, data, local)
            os._exit(0)
        except BaseException as error:
            traceback.print_exc()
            os._exit(getattr(error, "errno", None) or 1)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code in (0, errno.ENOSPC, -signal.SIGALRM)
    return code == 0


def test_killed_and_retried_writers_in_a_nearly_full_cluster(tmp_path: Path) -> None:
    random, is_done = Random(SEED), threading.Event()
    expected: dict[str, bytes] = {}

    def read() -> None:
        while not is_done.wait(0.01):
            for path, data in fs.cat(fs.glob("/out/*"), on_error="omit").items():
                kind, number = path.removeprefix("/out/").split("-")
                if kind == "stream":
                    assert contents(int(number)).startswith(data), path
                else:
                    assert kind == "atomic" and data == contents(int.from_bytes(data[:8])), path

    def run_task(method: str, path: str, data: bytes) -> None:
        (local := tmp_path / "input").write_bytes(data)
        lifetimes = iter([10 ** random.uniform(-3, -1) for _ in range(2)])
        wait_until(lambda: attempt(method, path, data, local, next(lifetimes, 0)))

    with dfs.LocalCluster("288MiB", count=3) as cluster, ThreadPoolExecutor() as pool:
        fs = dfs.FileSystem()
        # This leaves room for three files and one replacement.
        ballast = json.loads(command("df", "--json"))["available"] - 24 * MIB
        fs.pipe("/ballast", os.urandom(ballast))
        reader = pool.submit(read)
        try:
            for _ in range(4):
                fs.rm(fs.glob("/out/stream-*"))
                expected = {path: data for path, data in expected.items() if "atomic" in path}
                for method in random.sample(["pipe", "put", "transaction", "stream"], 4):
                    number = random.getrandbits(60)
                    name = f"stream-{number}" if method == "stream" else f"atomic-{number % 2}"
                    expected[f"/out/{name}"] = data = contents(number)
                    run_task(method, f"/out/{name}", data)
        finally:
            is_done.set()
        reader.result()
        assert fs.cat("/out/*") == expected
        size = ballast + sum(map(len, expected.values()))
        # A last piece of up to 108 bytes is stored inline.
        wait_until(lambda: 0 <= size - cluster.status()["referenced_bytes"] <= 3 * 108)
        wait_until(lambda: json.loads(command("df", "--json"))["used"] < size + MIB)


def test_interrupted_put_keeps_the_old_file(fs: dfs.FileSystem, tmp_path: Path) -> None:
    def interrupt(size: int, value: int) -> None:
        if value:
            raise KeyboardInterrupt

    fs.pipe("/file", b"old")
    (tmp_path / "new").write_bytes(os.urandom(5 * MIB))
    with pytest.raises(KeyboardInterrupt):
        fs.put_file(tmp_path / "new", "/file", fsspec.Callback(hooks={"": interrupt}))
    assert fs.cat("/*") == {"/file": b"old"}


def test_failed_files_raise_and_keep_no_space(cluster: dfs.LocalCluster) -> None:
    fs, data, errors = dfs.FileSystem(), os.urandom(300_000), []
    fs.mkdir("/small")
    command("quota", "/small", "64KiB")
    openers: list[Any] = [fs.open, fsspec.open]
    for codec in (None, "gzip", "bz2", "xz", "zip"):
        for opener in openers:
            with pytest.raises(OSError) as caught:
                with opener("dfs:///small/file", "w", compression=codec) as file:
                    file.write(data.hex())
            assert caught.value.errno == errno.EDQUOT
            errors.append((caught, file))  # As a notebook does.
            fs.rm("/small/file")
    wait_until(lambda: json.loads(command("df", "--json"))["inodes"] == 2)


@pytest.mark.parametrize("codec", [None, "gzip"])
def test_failure_is_not_its_own_context(fs: dfs.FileSystem, codec: str | None) -> None:
    """`ExitStack` follows the contexts to their end, and fsspec closes files with one."""
    fs.mkdir("/small")
    command("quota", "/small", "64KiB")
    with pytest.raises(OSError) as caught:
        with fs.open("/small/file", "w", compression=codec) as file:
            file.write(os.urandom(300_000).hex())

    chain: list[BaseException] = [caught.value]
    while context := chain[-1].__context__:
        assert context not in chain
        chain.append(context)
    assert caught.value.errno == errno.EDQUOT


def test_dropped_compressor_is_flushed_at_once(fs: dfs.FileSystem) -> None:
    # If an earlier test's garbage raised in a finalizer now, pytest would keep the interrupted
    # frames, and with them the file.
    gc.collect()

    file = fs.open("/a.gz", "wb", compression="infer")
    assert isinstance(file, gzip.GzipFile) and file.write(b"data")
    del file
    assert gzip.decompress(fs.cat("/a.gz")) == b"data"


def test_eviction_ends_staged_files_but_not_streams(cluster: dfs.LocalCluster) -> None:
    code = """
        data = os.urandom(40 << 20)
        stream, staged = fs.open("/stream", "wb"), fs.open("/staged", "wb", autocommit=False)
        for file in (stream, staged):
            file.write(data[:100_000])
            file.flush()
        pause()
        with stream:
            stream.write(data[100_000:])
        assert fs.cat("/stream") == data
        try:
            staged.commit()
        except OSError as error:
            print(error.errno, fs.ls("/"))
    """
    with Script(code) as script:
        script.paused()
        with stopped(script):
            for session in sessions():
                command("evict", session["client"])
            wait_until(lambda: json.loads(command("df", "--json"))["inodes"] == 2)
        assert script.finish() == f"{errno.ESTALE} ['/stream']"


@contextmanager
def node(address: str, key: str) -> Iterator[str]:
    options = [f"--listen={address}", f"--secret-file={key}", "--memory=128MiB", "--count=1"]
    arguments = [str(PROGRAMS / "dfs-node"), "--bootstrap", "--one-release", "--replicas=1"]
    with subprocess.Popen(arguments + options, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            yield process.stdout.readline().split()[1].removeprefix("listen=")
        finally:
            process.kill()


@pytest.mark.parametrize("ending", ["kill", "shutdown", "outage"])
def test_process_outlives_its_cluster(shared_cluster: dfs.LocalCluster, ending: str) -> None:
    with node("127.0.0.1:0", shared_cluster.secret_file) as address:
        fs = dfs.FileSystem(address, timeout=3)
        fs.pipe("/file", b"old")
        reader, writer = fs.open("/file"), fs.open("/file", "ab")
        staged = fs.open("/file", "wb", autocommit=False)
        if ending == "shutdown":
            command("--nodes", address, "shutdown", "--yes")
    if ending == "outage":
        with pytest.raises(OSError):
            fs.ls("/")
    with node(address, shared_cluster.secret_file):
        in_child(lambda: fs.ls("/"))
        fs.pipe("/file", b"new")
        writer.write(b"more")
        for call in (reader.read, writer.close, staged.commit):
            with pytest.raises(OSError):
                call()
        assert fs.cat("/*") == {"/file": b"new"}


def test_failed_line_can_be_read_again(cluster: dfs.LocalCluster) -> None:
    fs, lines, seen = dfs.FileSystem(timeout=3), [b"%098d\n" % n for n in range(2000)], []
    fs.pipe("/lines", b"".join(lines))
    with fs.open("/lines") as file:
        seen.append(file.readline())
        with stopped(*cluster.processes), suppress(OSError):
            seen.extend(file)
        assert len(seen) < len(lines) and seen + list(file) == lines


def test_text_file_in_a_reference_cycle_is_flushed(cluster: dfs.LocalCluster) -> None:
    fs = dfs.FileSystem()
    cycle: list[Any] = [fs.open("/text", "w")]
    cycle.append(cycle)
    cycle[0].write("hello")
    del cycle
    gc.collect()
    assert fs.cat("/text") == b"hello"
