"""A client for dfs, the shared in-memory file system. It needs neither FUSE nor root."""

from ._cluster import LocalCluster
from ._file import File
from ._file_system import FileSystem
from ._native import VERSION as __version__

__all__ = ["File", "FileSystem", "LocalCluster", "__version__"]
