"""An outage is an error, and a call that waits for the cluster blocks nothing else."""

import errno
import pickle
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import fsspec
import pytest

import dfs
from support import Script, command, stopped


def assert_nothing_seems_absent(fs: dfs.FileSystem) -> None:
    calls: list[Callable[[str], Any]] = [
        *(fs.exists, fs.lexists, fs.isdir, fs.isfile, fs.islink, fs.info, fs.ls, fs.du, fs.open),
        *(fs.find, fs.glob, fs.cat, fs.rm),
        lambda path: list(fs.walk(path)),
        lambda path: fs.glob(f"{path}/*", withdirs=False),
        lambda path: fs.cat([path], on_error="omit"),
        lambda path: fs.cat_ranges([path], 0, 1),
        lambda path: fs.copy(path, "/copy", recursive=True),
        lambda path: fs.get_mapper(path).clear(),
        lambda path: pickle.loads(pickle.dumps(fs.get_mapper(path))).__delitem__("file"),
        lambda path: fs.get_mapper(path).get("file"),
        lambda path: fs.get_mapper(path).getitems(["file"], on_error="omit"),
    ]
    with ThreadPoolExecutor(len(calls)) as pool:
        results = [pool.submit(call, "/checkpoint") for call in calls]
    for index, result in enumerate(results):
        error = result.exception()
        assert isinstance(error, OSError), index
        assert error.errno not in (None, errno.ENOENT, errno.ENOTDIR), index


@pytest.mark.parametrize("is_killed", [False, True])
def test_outage_is_an_error(cluster: dfs.LocalCluster, is_killed: bool) -> None:
    fs = dfs.FileSystem(timeout=3)
    fs.pipe({"/checkpoint/file": b"data"})
    walk = fs.walk("/")
    next(walk)
    if is_killed:
        cluster.processes[0].kill()
        cluster.processes[0].wait()
    with nullcontext() if is_killed else stopped(*cluster.processes), ThreadPoolExecutor() as pool:
        rest_of_walk = pool.submit(list, walk)
        assert_nothing_seems_absent(fs)
        assert isinstance(rest_of_walk.exception(), OSError)
    assert is_killed or fs.cat("/checkpoint/file") == b"data"


def test_block_cache_forgets_a_failed_read(cluster: dfs.LocalCluster, tmp_path: Path) -> None:
    fs = dfs.FileSystem(timeout=3)
    fs.pipe("/file", b"data")
    with fsspec.filesystem("blockcache", fs=fs, cache_storage=str(tmp_path)).open("/file") as file:
        with stopped(*cluster.processes), pytest.raises(OSError):
            file.read()
        assert file.read() == b"data"


def test_missing_socket_or_key_is_not_a_missing_file(tmp_path: Path) -> None:
    command("keygen", tmp_path / "wrong")
    assert_nothing_seems_absent(dfs.FileSystem(f"unix:{tmp_path}/s", timeout=0.3))
    assert_nothing_seems_absent(dfs.FileSystem(secret_file=tmp_path / "missing", timeout=0.3))
    assert_nothing_seems_absent(dfs.FileSystem(secret_file=tmp_path / "wrong", timeout=0.3))


def test_ctrl_c_abandons_only_its_call(cluster: dfs.LocalCluster) -> None:
    # The calls would wait for an hour. The thread that sends the signal needs the GIL.
    code = """
        fs = dfs.FileSystem(timeout=3600)
        fs.pipe("/file", b"data")
        reader, stream, log = fs.open("/file"), fs.open("/stream", "wb"), fs.open("/log", "ab")
        def write(file):
            with file:
                file.write(os.urandom(1 << 20) * 200)
        results = []
        other = threading.Thread(target=lambda: results.append(fs.cat("/file")))
        os.kill(NODE, signal.SIGSTOP)
        while open("/proc/NODE/stat").read().split()[2] != "T":
            pass
        other.start()
        for call in [
            lambda: dfs.FileSystem(timeout=3599).ls("/"),
            lambda: fs.exists("/file"),
            lambda: fs.cat([f"/{n}" for n in range(1000)], on_error="omit"),
            lambda: fs.pipe({f"/{n}": b"x" for n in range(1000)}),
            reader.read,
            lambda: write(log),
            lambda: write(stream),
        ]:
            try:
                threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()
                call()
                sys.exit("the call returned")
            except KeyboardInterrupt:
                pass
        os.kill(NODE, signal.SIGCONT)
        other.join()
        assert results == [reader.read()] == [b"data"]
    """
    with Script(code.replace("NODE", str(cluster.processes[0].pid))) as script:
        script.finish()


def test_destructor_releases_the_gil(cluster: dfs.LocalCluster) -> None:
    code = f"""
        file = dfs.FileSystem(timeout=3600).open("/file", "wb")
        file.write(b"data")
        pause()
        threading.Timer(0.3, os.kill, ({cluster.processes[0].pid}, {signal.SIGCONT})).start()
        del file
    """
    with Script(code) as script:
        script.paused()
        with stopped(*cluster.processes):
            script.finish()
    assert dfs.FileSystem().cat("/file") == b"data"


def test_failed_flush_at_exit_is_reported(cluster: dfs.LocalCluster) -> None:
    code = 'file = dfs.FileSystem(timeout=3).open("/file", "w"); file.write("text"); pause()'
    with Script(code) as script:
        script.paused()
        with stopped(*cluster.processes):
            assert "could not flush /file" in script.communicate(timeout=60)[1]


@pytest.mark.parametrize("action", ["text.close()", "fs.ls('/')", "stack.close()"])
def test_cleanup_keeps_ctrl_c(cluster: dfs.LocalCluster, action: str) -> None:
    code = f"""
        from contextlib import ExitStack
        try:
            with fs.transaction:
                stack = ExitStack()
                text = stack.enter_context(fs.open("/text", "w"))
                text.write("data")
                pause()
                threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()
                {action}
        except KeyboardInterrupt:
            print("interrupted")
    """
    with Script(code) as script:
        script.paused()
        with stopped(*cluster.processes):
            assert script.finish() == "interrupted"
