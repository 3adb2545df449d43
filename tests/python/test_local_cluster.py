"""LocalCluster, and the programs in the wheel."""

import multiprocessing
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import dfs
from support import PROGRAMS, Script, command, in_child, is_running, run_script, wait_until


@pytest.mark.parametrize("name", ["dfs", "dfs-node", "dfs-mount"])
def test_programs_are_installed(name: str) -> None:
    assert dfs.__version__ in subprocess.check_output([PROGRAMS / name, "--version"], text=True)


def test_job_without_a_mount() -> None:
    code = "import dfs; fs = dfs.FileSystem(); fs.touch('/job'); print(fs.ls('/'))"
    code += f"; dfs.FileSystem({os.environ['DFS_NODES']!r}).ls('/')"
    options = ["--no-mount", "--hosts=localhost", "--network=lo", "--memory=128MiB"]
    assert "['/job']" in command("run", *options, "--", sys.executable, "-c", code)
    assert not dfs.FileSystem().exists("/job")


def test_newest_cluster_is_the_default(fs: dfs.FileSystem) -> None:
    fs.touch("/outer")
    before = dict(os.environ)
    first, second = dfs.LocalCluster("128MiB"), dfs.LocalCluster("128MiB")
    run_script('fs.touch("/second")')
    first.close()
    assert (fs.ls("/"), dfs.FileSystem().ls("/")) == (["/outer"], ["/second"])
    second.close()
    assert dict(os.environ) == before and dfs.FileSystem().ls("/") == ["/outer"]
    assert not is_running(second.processes[0].pid) and not os.path.exists(second.secret_file)


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_start_methods(fs: dfs.FileSystem, method: str) -> None:
    fs.pipe({"/a": b"1", "/b": b"2"})
    with multiprocessing.get_context(method).Pool(2) as pool:
        assert pool.map(fs.cat, ["/a", "/b"]) == [b"1", b"2"]


def test_outlives_its_thread_and_forked_children() -> None:
    with ThreadPoolExecutor() as pool:
        cluster = pool.submit(dfs.LocalCluster, "128MiB").result()
    with cluster:
        in_child(cluster.close)
        assert dfs.FileSystem().ls("/") == []


def test_survives_ctrl_c() -> None:
    run_script("""
        os.setsid()
        with dfs.LocalCluster("128MiB"):
            try:
                os.killpg(0, signal.SIGINT)
                time.sleep(60)
            except KeyboardInterrupt:
                assert dfs.FileSystem().ls("/") == []
    """)


def test_killed_python_leaves_nothing() -> None:
    code = """
        cluster = dfs.LocalCluster("256MiB", count=2)
        if os.fork() == 0:  # This child outlives its parent.
            pause(" ".join([cluster.secret_file, *(str(node.pid) for node in cluster.processes)]))
            os._exit(0)
        os.wait()
    """
    with Script(code) as script:
        key, *nodes = script.paused().split()
        assert [is_running(int(pid)) for pid in nodes] == [True, True]
        script.kill()
        wait_until(lambda: not any(is_running(int(pid)) for pid in nodes))
    assert not Path(key).parent.exists()


def test_failed_start_names_the_cause() -> None:
    before = dict(os.environ)
    with pytest.raises(RuntimeError, match="memory"):
        dfs.LocalCluster("1KiB")
    with pytest.raises(ValueError):
        dfs.LocalCluster("plenty")
    assert dict(os.environ) == before


def test_second_cluster_warns() -> None:
    with pytest.warns(UserWarning, match="close"), dfs.LocalCluster("128MiB"):
        pass


def test_early_file_system_follows_successive_clusters() -> None:
    run_script("""
        del os.environ["DFS_NODES"], os.environ["DFS_SECRET_FILE"]
        fs = dfs.FileSystem()
        for name in ("/first", "/second"):
            with dfs.LocalCluster("128MiB"):
                fs.touch(name)
                assert fs.ls("/") == [name]
    """)
