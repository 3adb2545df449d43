"""`put` and `get` of many files. Small ones travel in batches."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

from fsspec import AbstractFileSystem, Callback

_BATCH_FILES = 64
# `get` reads this much of every file. The cache still has it if the file turns out to be larger.
_SMALL_BYTES = 512 << 10


class Transfer:
    """Stands in for the file system in fsspec's `put` or `get`, to learn which files they copy."""

    def __init__(self, fs: AbstractFileSystem, callback: Callback, options: dict[str, Any]) -> None:
        self._fs, self._callback, self._options = fs, callback, options
        self._pairs: list[tuple[Any, Any]] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._fs, name)

    def put_file(self, source: Any, target: Any, **_: Any) -> None:
        self._pairs.append((source, target))

    get_file = put_file

    def _batches(self) -> Iterator[list[tuple[Any, Any]]]:
        self._callback.set_size(len(self._pairs))
        for start in range(0, len(self._pairs), _BATCH_FILES):
            yield self._pairs[start : start + _BATCH_FILES]

    def upload(self) -> None:
        for pairs in self._batches():
            small: dict[Any, bytes] = {}
            for source, target in self._callback.wrap(pairs):
                small.pop(target, None)  # The last source of a target wins.
                with self._callback.branched(source, target) as progress:
                    if self._options or (data := _read_if_small(source)) is None:
                        self._fs.put_file(source, target, callback=progress, **self._options)
                    else:
                        small[target] = data
                        _report(progress, len(data))
            self._fs.pipe(small)

    def download(self) -> None:
        for pairs in self._batches():
            starts = self._fs.cat_ranges([source for source, _ in pairs], 0, _SMALL_BYTES)
            for (source, target), data in self._callback.wrap(zip(pairs, starts, strict=True)):
                is_plain = isinstance(target, str | os.PathLike) and not self._options
                with self._callback.branched(source, target) as progress:
                    if is_plain and isinstance(data, bytes) and len(data) < _SMALL_BYTES:
                        os.makedirs(os.path.dirname(target) or ".", exist_ok=True)
                        with open(target, "wb") as file:
                            _report(progress, file.write(data))
                    else:
                        self._fs.get_file(source, target, callback=progress, **self._options)


def _read_if_small(path: str) -> bytes | None:
    if not os.path.isfile(path) or os.path.getsize(path) >= _SMALL_BYTES:
        return None
    with open(path, "rb", buffering=0) as file:
        return file.readall()


def _report(progress: Callback, size: int) -> None:
    progress.set_size(size)
    progress.relative_update(size)
