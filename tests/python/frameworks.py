"""Checks with PyTorch, Ray and many workers. frameworks.sh installs what they need, and runs all.

Usage: python frameworks.py dataloader|checkpoint|ray|workers

Run Ray in a network namespace that has only loopback.
"""

import multiprocessing
import os
import sys
import tempfile
import time
from pathlib import Path

import dfs
from support import sessions, wait_until


class Samples:
    def __init__(self) -> None:
        self.fs = dfs.FileSystem()
        self.paths = self.fs.find("/samples")

    def __len__(self) -> int:
        return len(self.paths)

    def __getitems__(self, indices: list[int]) -> list[bytes]:
        paths = [self.paths[index] for index in indices]
        contents = self.fs.cat(paths)
        return [contents[path] for path in paths]


def dataloader() -> None:
    from torch.utils.data import DataLoader

    files = {f"/samples/{n}": os.urandom(4096) for n in range(1000)}
    dfs.FileSystem().pipe(files)
    for method in ("fork", "spawn", "forkserver"):
        loader = DataLoader(Samples(), 64, True, num_workers=2, multiprocessing_context=method)
        for _ in range(2):
            assert sorted(data for batch in loader for data in batch) == sorted(files.values())
        print(f"{method}: two correct epochs")


def checkpoint_rank(rank: int, rendezvous: str) -> None:
    import torch
    from torch.distributed import checkpoint

    torch.distributed.init_process_group("gloo", rendezvous, rank=rank, world_size=2)
    for step in range(2):  # The second checkpoint replaces the first.
        state = {"shared": torch.full([100], step), f"rank{rank}": torch.rand(2_000_000) + rank}
        checkpoint.save(state, checkpoint_id="dfs:///checkpoint")
        loaded = {name: torch.empty_like(tensor) for name, tensor in state.items()}
        checkpoint.load(loaded, checkpoint_id="dfs:///checkpoint")
        assert all(torch.equal(loaded[name], state[name]) for name in state)
    torch.distributed.destroy_process_group()


def checkpoint() -> None:
    import torch

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    with tempfile.TemporaryDirectory() as directory:
        torch.multiprocessing.spawn(checkpoint_rank, (f"file://{directory}/store",), nprocs=2)
    print("two ranks saved and loaded", dfs.FileSystem().ls("/checkpoint"))


def ray() -> None:
    # Without this file, Ray queries cloud metadata services even if its statistics are off.
    home = tempfile.TemporaryDirectory()
    Path(home.name, "ray_bootstrap_config.yaml").write_text("{}")
    os.environ.update(HOME=home.name, RAY_TMPDIR=home.name, RAY_USAGE_STATS_ENABLED="0")
    os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # Selects loopback, on Linux too.
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    import ray

    ray.init("local", num_cpus=2, include_dashboard=False, object_store_memory=200 << 20)
    fs = dfs.FileSystem()
    # The second table has fewer files than the one that it replaces.
    for count, blocks in ((100_000, 8), (50_000, 3)):
        table = ray.data.range(count, override_num_blocks=blocks)
        table.write_parquet("/table", filesystem=fs, mode="overwrite")
        rows = ray.data.read_parquet("/table", filesystem=fs).to_pandas()
        assert sorted(rows["id"]) == list(range(count))
    ray.shutdown()
    print(f"wrote and read {len(fs.ls('/table'))} files")


def task(number: int) -> None:
    fs = dfs.FileSystem()
    fs.pipe(f"/out/{number}", b"%d" % number + fs.cat("/input"))


def workers() -> None:
    fs = dfs.FileSystem()
    fs.pipe("/input", data := os.urandom(12_000))
    started = time.monotonic()
    with multiprocessing.get_context("fork").Pool(16, maxtasksperchild=1) as pool:
        pool.map(task, range(1000), chunksize=1)
    ended = time.monotonic()
    assert fs.cat("/out/*") == {f"/out/{n}": b"%d" % n + data for n in range(1000)}
    wait_until(lambda: len(sessions()) == 1)
    print(f"1,000 workers took {ended - started:.0f} s")
    print(f"their sessions were gone {time.monotonic() - ended:.0f} s later")


if __name__ == "__main__":
    checks = {check.__name__: check for check in (dataloader, checkpoint, ray, workers)}
    if len(sys.argv) != 2 or sys.argv[1] not in checks:
        sys.exit(__doc__)
    with dfs.LocalCluster("1536MiB", count=3) as cluster:
        checks[sys.argv[1]]()
        print(f"metadata: {cluster.status()['namespace_bytes']:,} bytes")
