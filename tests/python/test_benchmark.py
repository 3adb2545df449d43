"""The benchmark's use of space, with a tiny workload and no mount."""

import os
from contextlib import nullcontext
from typing import Any

import benchmark
import pytest

import dfs


def test_rounds_do_not_accumulate_files(monkeypatch: pytest.MonkeyPatch) -> None:
    counts = []

    def write(fs: Any, files: dict[str, bytes]) -> None:
        fs.pipe(files)
        counts.append(len(fs.find("/")))

    start = dfs.LocalCluster
    monkeypatch.setattr(dfs, "LocalCluster", lambda *_: start("128MiB"))
    monkeypatch.setattr(benchmark, "mounted", lambda _: nullcontext(os.getpid()))
    monkeypatch.setattr(benchmark, "Mount", lambda _: dfs.FileSystem())
    monkeypatch.setattr(benchmark, "create", write)
    benchmark.compare(benchmark.Workload("write", write, 1, 1), rounds=5)
    assert max(counts) == 2
