"""fsspec's own tests for implementations."""

import pytest
from fsspec.tests import abstract

import dfs


class TestAbstract(
    abstract.AbstractCopyTests,  # type: ignore[misc]
    abstract.AbstractGetTests,  # type: ignore[misc]
    abstract.AbstractOpenTests,  # type: ignore[misc]
    abstract.AbstractPipeTests,  # type: ignore[misc]
    abstract.AbstractPutTests,  # type: ignore[misc]
    abstract.AbstractFixtures,  # type: ignore[misc]
):
    @pytest.fixture
    def fs(self) -> dfs.FileSystem:
        return dfs.FileSystem()

    @pytest.fixture
    def fs_path(self) -> str:
        return "/abstract"
