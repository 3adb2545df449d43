"""Runs the recipes of the guide to data sets as they are written there."""

import os
import resource
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import dfs
from support import CAN_MOUNT, MIB, command, mounted

GUIDE = (Path(__file__).parents[2] / "src/doc/guides/datasets.md").read_text()

pytestmark = pytest.mark.skipif(not CAN_MOUNT, reason="needs FUSE")


def run_recipe(heading: str, **names: Any) -> dict[str, Any]:
    exec(GUIDE.split(f"## {heading}\n")[1].split("```")[1].removeprefix("python"), names)
    return names


def test_a_save_leaves_an_array_cached_in_a_mount(fs: dfs.FileSystem, tmp_path: Path) -> None:
    import numpy

    mount = tmp_path / "mount"
    mount.mkdir()
    # A writable mapping would lose its pages from three quarters of the default cache on.
    fs.pipe("/array", os.urandom(MIB) * 256)

    with mounted(mount):
        names = run_recipe("Open large arrays read-only", numpy=numpy, path=mount / "array")

        def major_faults_of_a_pass() -> int:
            before = resource.getrusage(resource.RUSAGE_THREAD).ru_majflt
            names["array"][::1024].copy()
            return resource.getrusage(resource.RUSAGE_THREAD).ru_majflt - before

        assert major_faults_of_a_pass() > 0
        command("save", tmp_path / "saves")
        faults = major_faults_of_a_pass()
        names.clear()

    assert faults == 0


def test_hdf5_waits_for_the_lock_of_a_mount(fs: dfs.FileSystem, tmp_path: Path) -> None:
    import h5py  # type: ignore[import-untyped]

    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    second.mkdir()

    with mounted(first), mounted(second), h5py.File(first / "data.h5", "w") as holder:
        holder["old"] = [1]

        def close_and_sleep(seconds: float) -> None:
            holder.close()
            time.sleep(seconds)

        clock = SimpleNamespace(sleep=close_and_sleep)
        names = run_recipe("Hand an HDF5 file to another machine", h5py=h5py, time=clock)
        with names["open_hdf5"](second / "data.h5", "a") as file:
            assert not holder, "the first attempt should have been refused"
            file["new"] = [2]
            assert list(file) == ["new", "old"]
