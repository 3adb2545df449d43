"""A worker may fork, pause or vanish at any moment, and harms nobody."""

import errno
import gzip
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import dfs
from support import MIB, Script, in_child, run_script, sessions, stopped, wait_until


@pytest.mark.parametrize("mode", ["wb", "ab"])
def test_fork(fs: dfs.FileSystem, mode: str) -> None:
    fs.pipe("/read", data := os.urandom(MIB))
    reader, writer = fs.open("/read"), fs.open("/written", mode)
    reader.read(5)
    fs.mv("/read", "/moved")
    writer.write(b"before ")

    def child() -> None:
        assert reader.read() == data[5:]
        with pytest.raises(OSError, match="before a fork"):
            writer.write(b"child")
        with pytest.raises(OSError) as caught:
            writer.flush()
        assert caught.value.errno == errno.EBADF
        writer.close()
        in_child(lambda: fs.pipe("/grandchild", b"hello"))

    in_child(child)
    assert fs.cat("/written") == b""
    writer.write(b"after")
    writer.close()
    assert fs.cat("/written") == b"before after"
    assert (fs.cat("/grandchild"), reader.read()) == (b"hello", data[5:])


def test_fork_while_threads_are_in_calls(fs: dfs.FileSystem) -> None:
    fs.pipe("/file", b"data")
    file, done = fs.open("/file"), threading.Event()

    def read() -> None:
        file.seek(0)
        assert file.read() == fs.cat("/file") == b"data"

    def repeat() -> None:
        while not done.is_set():
            read()

    with ThreadPoolExecutor() as pool:
        busy = pool.submit(repeat)
        try:
            for _ in range(20):
                in_child(read)
        finally:
            done.set()
        busy.result()


def test_exit_flushes_once_and_ends_the_session(cluster: dfs.LocalCluster) -> None:
    run_script("""
        files = [fs.open("/binary", "wb"), fs.open("/zipped", "ab", compression="gzip")]
        texts = [fs.open("/text", "a"), fsspec.open("dfs:///wrapped", "w").open()]
        for file in files:
            file.write(b"data")
        for file in texts:
            file.write("data")
        if sys.version_info >= (3, 14):
            files[1].close()  # GzipFile no longer finishes at exit, even on a local file.
        import warnings
        warnings.filterwarnings("ignore", "This process .* is multi-threaded")
        if os.fork() == 0:
            os.close(2)  # The wrappers may complain that they cannot write.
            sys.exit()
        os.wait()
    """)
    wait_until(lambda: not sessions())
    fs = dfs.FileSystem()
    assert set(fs.cat(["/binary", "/text", "/wrapped"]).values()) == {b"data"}
    assert gzip.decompress(fs.cat("/zipped")) == b"data"


def test_exit_while_threads_are_in_calls(fs: dfs.FileSystem) -> None:
    for round in range(5):
        run_script(f"""
            def repeat(file):
                while True:
                    fs.exists("/")
                    busy.release()
            busy, file = threading.Semaphore(0), fs.open("/held", "w")
            file.write("{round}")
            for _ in range(8):
                threading.Thread(target=repeat, args=[file], daemon=True).start()
            for _ in range(100):
                busy.acquire()
        """)
        assert fs.read_text("/held") == str(round)


def test_exit_while_threads_are_in_methods_of_files(fs: dfs.FileSystem) -> None:
    """Python ends these threads in the Python code that a native method has called."""
    fs.pipe("/file", bytes(1000))
    for _ in range(5):
        run_script("""
            def repeat(file):
                file.read(1)
                busy.release()
                while True:
                    file.seek(0)
                    file.read(1)
            busy = threading.Semaphore(0)
            for _ in range(4):
                threading.Thread(target=repeat, args=[fs.open("/file")], daemon=True).start()
                busy.acquire()
        """)


@pytest.mark.parametrize("read", ["to_table()", "head(1)"])
def test_exit_after_pyarrow_has_read(fs: dfs.FileSystem, read: str) -> None:
    fs.pipe({f"/table/{n}.csv": b"n\n" + b"1\n" * 10_000 for n in range(40)})
    run_script(f"""
        import pyarrow.dataset
        signal.alarm(60)
        pyarrow.dataset.dataset("/table", format="csv", filesystem=fs).{read}
    """)


def test_exit_cancels_the_call_of_a_native_thread(cluster: dfs.LocalCluster) -> None:
    code = """
        import _thread
        def read():
            try:
                file.read()
            except OSError as error:
                os.write(1, error.strerror.encode())
        fs.pipe("/file", bytes(1 << 20))
        file = dfs.FileSystem(timeout=600).open("/file")
        pause()
        thread = _thread.start_new_thread(read, ())
        while "_file.py" not in repr(sys._current_frames().get(thread)):
            time.sleep(0.01)
    """
    with Script(code) as script:
        script.paused()
        with stopped(*cluster.processes):
            assert script.finish() == "Python is exiting"


def test_vanished_workers_keep_no_session_or_space(cluster: dfs.LocalCluster) -> None:
    fs = dfs.FileSystem()
    fs.pipe("/file", os.urandom(4 * MIB))
    for ending in (None, signal.SIGTERM, signal.SIGKILL):
        with Script('file = fs.open("/file"); pause(); os._exit(0)') as script:
            script.paused()
            if ending:
                script.send_signal(ending)
            script.communicate()
    assert cluster.status()["referenced_bytes"] == 4 * MIB
    fs.rm("/file")
    wait_until(lambda: len(sessions()) == 1 and cluster.status()["referenced_bytes"] == 0)


def test_paused_worker_reconnects(cluster: dfs.LocalCluster) -> None:
    code = """
        fs.pipe("/file", b"data")
        file = fs.open("/file")
        pause()
        assert file.read() == fs.cat("/file") == b"data"
        fs.pipe("/file", b"again")
    """
    with Script(code) as script:
        script.paused()
        with stopped(script):
            wait_until(lambda: not sessions())
        script.finish()
    assert dfs.FileSystem().cat("/file") == b"again"


def test_threads_share_one_session(cluster: dfs.LocalCluster) -> None:
    code = """
        def work():
            fsspec.filesystem("dfs", skip_instance_cache=True).touch("/file")
        threads = [threading.Thread(target=work) for _ in range(16)]
        [thread.start() for thread in threads]
        [thread.join() for thread in threads]
        pause()
    """
    with Script(code) as script:
        script.paused()
        wait_until(lambda: len(sessions()) == 1)
        # Python's, the client's, and the one that reloads the key.
        wait_until(lambda: len(os.listdir(f"/proc/{script.pid}/task")) == 3)
        script.finish()


def test_killed_atomic_write_leaves_the_old_file(cluster: dfs.LocalCluster) -> None:
    fs = dfs.FileSystem()
    fs.pipe("/file", b"old")
    with Script('with fs.transaction: fs.pipe("/file", b"new"); pause()') as script:
        script.paused()
    assert fs.cat("/*") == {"/file": b"old"}
