"""Clusters for the tests."""

from collections.abc import Iterator

import pytest

import dfs


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("filterwarnings", "ignore:another LocalCluster")


@pytest.fixture(scope="session", autouse=True)
def shared_cluster() -> Iterator[dfs.LocalCluster]:
    """Always runs, so that no test can discover a real cluster on this machine."""
    with dfs.LocalCluster(memory="1536MiB", count=3) as cluster:
        yield cluster


@pytest.fixture
def fs() -> dfs.FileSystem:
    """The shared cluster, emptied."""
    fs = dfs.FileSystem()
    fs.rm(fs.ls("/"), recursive=True)
    return fs


@pytest.fixture
def cluster() -> Iterator[dfs.LocalCluster]:
    """A cluster that the test may break."""
    with dfs.LocalCluster(memory="128MiB") as cluster:
        yield cluster
