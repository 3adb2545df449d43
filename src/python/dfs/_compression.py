"""Compressors that close their file. The garbage collector would hide its errors."""

import weakref
from contextlib import closing, suppress
from functools import cache
from typing import Any

from fsspec.compression import compr

from ._file import File


def compressed(file: File, codec: str) -> Any:
    wrapper = compr[codec](file, mode=file.mode[0])
    # Native types cannot be changed. Those of zstandard close the file by themselves.
    with suppress(TypeError):
        # Replacing `close` in the instance, as fsspec does for zip, would form a cycle. A dropped
        # wrapper would then not be flushed at once.
        wrapper.__class__ = _closing(wrapper.__class__)
        wrapper._dfs_file, wrapper._dfs_close = file, vars(wrapper).pop("close", None)
        file._wrappers.append(weakref.ref(wrapper))
    return wrapper


@cache
def _closing(base: Any) -> type:
    def close(self: Any) -> None:
        with closing(self._dfs_file):
            if self._dfs_close:
                self._dfs_close()
            else:
                base.close(self)

    return type(base.__name__, (base,), {"close": close})
