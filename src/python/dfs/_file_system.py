"""The fsspec file system for `dfs://`."""

from __future__ import annotations

import errno
import io
import os
import posixpath
import re
import sys
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from glob import escape, has_magic
from itertools import takewhile
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any, Literal, TypeVar, overload

from fsspec import AbstractFileSystem, Callback, FSMap
from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.config import apply_config
from fsspec.core import get_compression
from fsspec.implementations.local import make_path_posix
from fsspec.utils import other_paths, stringify_path

from . import _sessions, _transactions
from ._batch import Batch
from ._compression import compressed
from ._file import BlockCacheFile, File
from ._native import Session, parse_size
from ._transactions import Transaction
from ._transfers import Transfer

if TYPE_CHECKING:
    from typing_extensions import Buffer

T = TypeVar("T")
Path = str | os.PathLike[str]
Paths = Path | Sequence[Path]
Info = dict[str, Any]
BinaryMode = Literal["rb", "wb", "ab", "xb", "r+b", "w+b", "a+b", "x+b", "rb+", "wb+", "ab+", "xb+"]
TextMode = Literal["r", "w", "a", "x", "rt", "wt", "at", "xt", "r+", "w+", "a+", "x+"]
Offsets = Iterable[int | None] | int | None

# fsspec takes any error to mean "absent". In an outage, a job would conclude that it has no
# checkpoint. So every method in which fsspec swallows errors is overridden.
_ABSENT = (errno.ENOENT, errno.ENOTDIR)
# Errors that describe a path, and not the state of the cluster.
_BAD_PATH = (*_ABSENT, errno.EISDIR, errno.ELOOP, errno.EOPNOTSUPP, errno.ENAMETOOLONG)
# Options that libraries add by themselves.
_IMPLICIT_OPTIONS = {"_default_secret_file", "asynchronous", "auto_mkdir", "use_listings_cache"}
_URL_WITH_HOST = re.compile(r"dfs://([^/=]+:\d+)(/|$)")


def _error(code: int, path: object) -> OSError:
    return OSError(code, os.strerror(code), path)


def _or_none(call: Callable[[str], T], path: str, codes: Sequence[int] = _ABSENT) -> T | None:
    try:
        return call(path)
    except OSError as error:
        if error.errno not in codes:
            raise
        return None


def _raise_unless_absent(error: OSError) -> None:
    if error.errno not in _ABSENT:
        raise error


def _unwrap(result: bytes | OSError) -> bytes:
    if isinstance(result, OSError):
        raise result
    return result


class _Mapper(FSMap):  # type: ignore[misc]
    """Raises the errors that `FSMap` hides when it removes keys."""

    def clear(self) -> None:
        with suppress(FileNotFoundError):
            self.fs.rm(self.root, recursive=True)
            self.fs.makedirs(self.root, exist_ok=True)

    def __delitem__(self, key: str) -> None:
        try:
            self.fs.rm(self._key_to_str(key))
        except (FileNotFoundError, IsADirectoryError, NotADirectoryError) as error:
            raise KeyError(key) from error

    def __reduce__(self) -> tuple[Any, ...]:
        return _Mapper, super().__reduce__()[1]


class _WithEnvironment(type(AbstractFileSystem)):  # type: ignore[misc]
    """Adds the environment to the arguments, by which fsspec caches and pickles instances."""

    def __call__(cls, nodes: str | Sequence[str] | None = None, **options: Any) -> Any:
        options = apply_config(cls, options)
        options["nodes"] = nodes or options.get("nodes") or os.environ.get("DFS_NODES") or None
        if key := options.get("secret_file"):
            options["secret_file"] = os.path.abspath(key)
        elif "DFS_JOB" in os.environ and options["nodes"] != os.environ.get("DFS_NODES"):
            pass  # The job's key may not fit these nodes. The client chooses when it connects.
        elif key := os.environ.get("DFS_SECRET_FILE"):
            options.setdefault("_default_secret_file", os.path.abspath(key))

        fs = super().__call__(**options)
        fs._skips_cache = bool(options.get("skip_instance_cache"))
        return fs


class FileSystem(AbstractFileSystem, metaclass=_WithEnvironment):  # type: ignore[misc]
    """The files of a cluster. It connects on first use, and survives forks and pickling.

    `nodes` and `secret_file` have the defaults of the `dfs` command. `cache` is the memory for
    cached data. A call fails after `timeout` seconds without progress. `compress` stores new data
    with LZ4.
    """

    protocol = "dfs"
    root_marker = "/"
    transaction_type = Transaction
    _skips_cache = False

    def __init__(
        self,
        nodes: str | Sequence[str] | None = None,
        *,
        secret_file: Path | None = None,
        cache: str | int = "64MiB",
        timeout: float = 10,
        compress: bool = False,
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        for name in kwargs.keys() - _IMPLICIT_OPTIONS:
            warnings.warn(f"dfs ignores the option {name!r}", stacklevel=4)
        if not 0 < float(timeout) <= 86400:
            raise ValueError("timeout must be above 0 and at most 86400 seconds")
        yields = False
        # A worker on another machine may keep its key elsewhere, and then uses its own default.
        if not secret_file and os.path.exists(default := kwargs.get("_default_secret_file", "")):
            secret_file, yields = default, not nodes
        nodes = nodes if nodes is None or isinstance(nodes, str) else ",".join(nodes)
        key = os.fspath(secret_file) if secret_file else None
        cache = parse_size(str(cache))
        self._options = _sessions.Options(nodes, key, cache, float(timeout), compress, yields)
        self._is_used, self._has_nodes = False, bool(nodes)

    @property
    def _session(self) -> Session:
        # If a LocalCluster has started since `__init__`, its session must not become the default.
        # Once it is closed, the next one takes its place.
        if not self._has_nodes and not (self._is_used and _sessions.has(self._options)):
            nodes = os.environ.get("DFS_NODES") or self._options.nodes
            self._options = self._options._replace(nodes=nodes)
        session = _sessions.get(self._options)
        self._is_used = True
        return session

    @property
    def transaction(self) -> Transaction:
        """A block whose files appear when it ends. It covers the work that it starts."""
        return self.transaction_type(self)

    def start_transaction(self) -> Transaction:
        transaction = self.transaction
        transaction.start()
        return transaction

    @property
    def _intrans(self) -> bool:
        return _transactions.current(self) is not None

    @_intrans.setter
    def _intrans(self, value: bool) -> None:
        """fsspec sets this in `__init__`."""

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(each) for each in path]
        path = stringify_path(path)
        if host := _URL_WITH_HOST.match(path):
            advice = "name the cluster with nodes= or DFS_NODES, and write dfs:///path"
            message = f"dfs URLs have no host, so {host[1]!r} is a directory; {advice}"
            warnings.warn(message, stacklevel=1)
        # pathlib and `normpath` shorten "dfs:///a" to "dfs:/a".
        return "/" + "/".join(filter(None, path.removeprefix("dfs:/").split("/")))

    def _pattern(self, path: Path) -> str | None:
        """Returns None for a plain name. An existing `a[1]` never means `a1`, even as a parent."""
        name = literal = self._strip_protocol(path)
        while has_magic(literal) and not self.lexists(literal):
            literal = posixpath.dirname(literal)
        if not has_magic(rest := name.removeprefix(literal)):
            return None
        return f"{escape(literal)}{rest}{'/' if stringify_path(path).endswith('/') else ''}"

    def _expand(self, paths: Paths) -> list[str]:
        """Expands patterns. One with neither a match nor a `*` is the name of a missing file."""
        found = []
        patterns = [paths] if isinstance(paths, str | os.PathLike) else list(paths)
        for path in patterns:
            pattern = self._pattern(path)
            if pattern and ((matches := self.glob(pattern)) or "*" in pattern):
                found += matches
            else:
                found.append(self._strip_protocol(path))
        if patterns and not found:
            raise _error(errno.ENOENT, patterns[0])
        return list(dict.fromkeys(found))

    def _create(self, path: Path, create: Callable[[str], T], source: str | None = None) -> T:
        """Calls `create`, and creates the parents if it is they that are missing."""
        name = self._strip_protocol(path)
        try:
            return create(name)
        except FileNotFoundError:
            if source and not self.lexists(source):
                raise
        self._session.makedirs(self._parent(name))
        return create(name)

    def _transfer(self, call: Callable[[str, str], None], source: Path, target: Path) -> None:
        name = self._strip_protocol(source)
        try:
            self._create(target, lambda to: call(name, to), name)
        except OSError as error:
            error.filename, error.filename2 = name, self._strip_protocol(target)
            raise

    def info(self, path: Path, **kwargs: Any) -> Info:
        name = self._strip_protocol(path)
        found = self._session.lstat(name)
        if found["islink"]:
            found = self._session.stat(name)
            found.update(islink=True, destination=self._session.read_link(name))
        return found

    def ls(self, path: Path, detail: bool = False, **kwargs: Any) -> list[Any]:
        entries = _or_none(self._session.read_dir, self._strip_protocol(path), [errno.ENOTDIR])
        if entries is None:
            entries = [self.info(path)]
        entries.sort(key=lambda entry: entry["name"])
        if not detail:
            return [entry["name"] for entry in entries]
        for entry in entries:
            target = entry["islink"] and _or_none(self.info, entry["name"], _BAD_PATH)
            # A link to a directory keeps the type "other", so that `walk` does not enter it.
            if target and target["type"] == "file":
                entry.update(target)
        return entries

    def _type(self, path: Path) -> str | None:
        found = _or_none(self._session.stat, self._strip_protocol(path))
        return found["type"] if found else None

    def exists(self, path: Path, **kwargs: Any) -> bool:
        return self._type(path) is not None

    def isdir(self, path: Path) -> bool:
        return self._type(path) == "directory"

    def isfile(self, path: Path) -> bool:
        return self._type(path) == "file"

    def lexists(self, path: Path, **kwargs: Any) -> bool:
        return _or_none(self._session.lstat, self._strip_protocol(path)) is not None

    def islink(self, path: Path) -> bool:
        found = _or_none(self._session.lstat, self._strip_protocol(path))
        return bool(found and found["islink"])

    def walk(
        self,
        path: Path,
        maxdepth: int | None = None,
        topdown: bool = True,
        on_error: str | Callable[[OSError], object] = "omit",
        **kwargs: Any,
    ) -> Iterator[tuple[str, Any, Any]]:
        on_error = _raise_unless_absent if on_error == "omit" else on_error
        yield from super().walk(path, maxdepth, topdown, on_error, **kwargs)

    def du(self, path: Path, total: bool = True, *args: Any, **kwargs: Any) -> Any:
        if total and not any((*args, *kwargs.values())) and self.isdir(path):
            # A reader key, or a full cluster, cannot have the totals computed.
            refusals = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOSPC)
            size = _or_none(self._session.total_bytes, self._strip_protocol(path), refusals)
            if size is not None:
                return size
        return super().du(path, total, *args, **kwargs)

    def get_mapper(self, root: Path = "", *args: Any, **kwargs: Any) -> FSMap:
        return _Mapper(root, self, *args, **kwargs)

    def modified(self, path: Path) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    def created(self, path: Path) -> datetime:
        """The time of the last change to the inode, as with `LocalFileSystem` on Linux."""
        return datetime.fromtimestamp(self.info(path)["created"], UTC)

    @overload
    def open(
        self,
        path: Path,
        mode: BinaryMode = "rb",
        block_size: int | None = None,
        cache_options: Info | None = None,
        compression: None = None,
        **kwargs: Any,
    ) -> File: ...
    @overload
    def open(self, path: Path, mode: TextMode, *args: Any, **kwargs: Any) -> io.TextIOWrapper: ...
    @overload
    def open(self, path: Path, mode: str = "rb", *args: Any, **kwargs: Any) -> Any: ...
    def open(
        self,
        path: Path,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: Info | None = None,
        compression: str | None = None,
        **kwargs: Any,
    ) -> Any:
        """Opens a file. Mode `w` empties it at once, except in a `transaction`.

        With `autocommit=False`, the old file stays until the new one's `commit` replaces it.
        `block_size` limits the read buffer. Text modes take `encoding`, `errors` and `newline`.
        """
        # Only the block cache, which calls `_open` directly, may get a file that reads by path.
        kwargs.pop("cache_type", None)
        if "b" not in mode:
            text = super().open(path, mode, block_size, cache_options, compression, **kwargs)
            if isinstance(file := getattr(text.buffer, "_dfs_file", text.buffer), File):
                file._wrappers.append(weakref.ref(text))
            return text

        name = self._strip_protocol(path)
        codec = get_compression(name, compression)
        autocommit = kwargs.pop("autocommit", None)
        batch = None if autocommit else self._batch_for(name, mode)
        is_manual = autocommit is not None and not autocommit

        is_direct = not batch and not is_manual
        file = self._open(name, mode, autocommit=is_direct, block_size=block_size, **kwargs)
        if batch and is_manual and not batch.is_own():
            batch.add_manual(file)
        elif batch:
            batch.add(file)
        return compressed(file, codec) if codec else file

    def _batch_for(self, path: str, mode: str) -> Batch | None:
        if "w" in mode or "x" in mode:
            return _transactions.for_write(self, path)

        # A transaction refuses changes in place. Its workers may still keep a log outside it,
        # unless the commit would replace that file.
        batch = _transactions.current(self) if "a" in mode or "+" in mode else None
        if batch is None:
            return None
        return batch if batch.is_own() or batch.pending(path) else None

    def _open(self, path: str, mode: str = "rb", autocommit: bool = True, **kwargs: Any) -> Any:
        kind = mode.replace("b", "", 1).replace("+", "", 1)
        if kind not in ("r", "w", "a", "x"):
            raise ValueError(f"invalid mode: {mode!r}")
        mode = kind + ("b+" if "+" in mode else "b")
        session, staged, block_size = self._session, None, kwargs.get("block_size")
        if not autocommit and mode != "rb":
            if kind in "ra":
                raise ValueError("a transaction can only write whole files, in mode w or x")
            if kind == "x" and self.lexists(path):
                raise _error(errno.EEXIST, path)
            staged, handle = self._create(path, session.stage)
        elif kind == "r":
            _transactions.note_reads(self, [path])
            handle = session.open(path, mode)
        else:
            handle = self._create(path, lambda name: session.open(name, mode))
        # fsspec's block cache asks for this cache type, and then installs its own.
        if mode == "rb" and kwargs.get("cache_type") == "none":
            return BlockCacheFile(self, path, mode, block_size, cache_type="none", session=session)
        return File(self, path, mode, handle, staged, block_size)

    def cat_file(
        self, path: Path, start: int | None = None, end: int | None = None, **kwargs: Any
    ) -> bytes:
        name = self._strip_protocol(path)
        _transactions.note_reads(self, [name])
        if start is None and end is None:
            return _unwrap(self._session.read_many([name])[0])
        if (start or 0) >= 0 and (end or 0) >= 0:
            return _unwrap(self.cat_ranges([name], [start], [end])[0])
        # The size and the data must be those of one file, even if it is being replaced.
        with closing(self._session.open(name, "rb")) as handle:
            wanted = range(handle.size())[start:end]
            return handle.read(wanted.start, len(wanted))

    def cat_ranges(
        self,
        paths: Sequence[Path],
        starts: Offsets,
        ends: Offsets,
        max_gap: int | None = None,
        on_error: str = "return",
        **kwargs: Any,
    ) -> list[bytes | OSError]:
        """Reads ranges in one batch. Those with negative offsets are read singly."""
        starts = starts if isinstance(starts, Iterable) else [starts] * len(paths)
        ends = ends if isinstance(ends, Iterable) else [ends] * len(paths)
        ranges = [
            (self._strip_protocol(path), start or 0, sys.maxsize if end is None else end)
            for path, start, end in zip(paths, starts, ends, strict=True)
        ]
        _transactions.note_reads(self, (name for name, _, _ in ranges))
        batch = iter(self._session.read_ranges([each for each in ranges if min(each[1:]) >= 0]))
        results: list[bytes | OSError] = []
        for each in ranges:
            try:
                results.append(_unwrap(next(batch)) if min(each[1:]) >= 0 else self.cat_file(*each))
            except OSError as error:
                if on_error != "return" or error.errno not in _BAD_PATH:
                    raise
                results.append(error)
        return results

    @overload
    def cat(
        self, path: Path, recursive: bool = False, on_error: str = "raise", **kwargs: Any
    ) -> bytes | Any: ...
    @overload
    def cat(
        self, path: Sequence[Path], recursive: bool = False, on_error: str = "raise", **kwargs: Any
    ) -> dict[str, bytes | Any]: ...
    def cat(
        self, path: Paths, recursive: bool = False, on_error: str = "raise", **kwargs: Any
    ) -> Any:
        """Reads files in one batch. Returns a dictionary, unless `path` names a single file.

        An outage is raised whatever `on_error` says.
        """
        paths = self._expand(path)
        if recursive:
            depth = kwargs.get("maxdepth")
            paths = [
                name
                for top in paths
                for name in (self.find(top, depth) if self.isdir(top) else [top])
            ]
        if isinstance(path, str | os.PathLike) and paths == [self._strip_protocol(path)]:
            return self.cat_file(path, **kwargs)
        errors = "raise" if on_error == "raise" else "return"
        results = self.cat_ranges(paths, kwargs.get("start"), kwargs.get("end"), on_error=errors)
        found = zip(paths, results, strict=True)
        return {name: data for name, data in found if on_error != "omit" or isinstance(data, bytes)}

    def pipe_file(self, path: Path, value: Buffer, mode: str = "overwrite", **kwargs: Any) -> None:
        self.pipe({path: value}, mode=mode)

    def pipe(self, path: Path | Mapping[Any, Buffer], value: Any = None, **kwargs: Any) -> None:
        """Writes files in one batch. Each appears atomically."""
        values = path if isinstance(path, Mapping) else {path: value}
        files = {self._strip_protocol(name): memoryview(data) for name, data in values.items()}
        is_exclusive = kwargs.get("mode") == "create"
        if is_exclusive or any(_transactions.for_write(self, name) for name in files):
            for name, data in files.items():
                with self._staged(name, is_exclusive) as file:
                    file.write(data)
            return
        errors = self._session.write_many(list(files.items()))
        for error in errors:
            if error.errno in (errno.ENOSPC, errno.EDQUOT) and len(files) > 1:
                # A batch needs room for both versions of all its files at once.
                self.pipe_file(error.filename, files[error.filename])
            elif error.errno != errno.ENOENT:
                raise error
        if missing := [error.filename for error in errors if error.errno == errno.ENOENT]:
            for parent in set(map(self._parent, missing)):
                self._session.makedirs(parent)
            if errors := self._session.write_many([(name, files[name]) for name in missing]):
                raise errors[0]

    @contextmanager
    def _staged(self, path: Path, is_exclusive: bool) -> Iterator[File]:
        name = self._strip_protocol(path)
        batch = _transactions.for_write(self, name)
        file = self._open(name, "xb" if is_exclusive else "wb", autocommit=False)
        try:
            yield file
            file.close()
            if batch:
                batch.add(file)
            else:
                file.commit()
        except BaseException:
            file.discard()
            raise

    def put_file(
        self,
        lpath: Path,
        rpath: Path,
        callback: Callback = DEFAULT_CALLBACK,
        mode: str = "overwrite",
        **kwargs: Any,
    ) -> None:
        """Uploads a file, which appears atomically."""
        if mode == "create" and self.exists(rpath):
            raise _error(errno.EEXIST, rpath)
        if os.path.isdir(lpath):
            return self.makedirs(rpath, exist_ok=True)
        codec = get_compression(self._strip_protocol(rpath), kwargs.get("compression"))
        with open(lpath, "rb") as source, self._staged(rpath, mode == "create") as file:
            callback.set_size(os.fstat(source.fileno()).st_size)
            target = compressed(file, codec) if codec else file
            while data := source.read(self.blocksize):
                target.write(data)
                callback.relative_update(len(data))
            target.close()

    def put(
        self,
        lpath: Paths,
        rpath: Paths,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        """Uploads files in batches. Each appears atomically."""
        transfer = Transfer(self, callback, kwargs)
        AbstractFileSystem.put(transfer, lpath, rpath, recursive, maxdepth=maxdepth, **kwargs)
        transfer.upload()

    def touch(self, path: Path, truncate: bool = True, **kwargs: Any) -> None:
        if not truncate and self.exists(path):
            self._session.touch(self._strip_protocol(path))
        else:
            self.open(path, "wb" if truncate or self._intrans else "ab").close()

    def mkdir(self, path: Path, create_parents: bool = True, **kwargs: Any) -> None:
        if create_parents:
            self._create(path, self._session.mkdir)
        else:
            self._session.mkdir(self._strip_protocol(path))

    def makedirs(self, path: Path, exist_ok: bool = False) -> None:
        self._create(path, self._session.makedirs if exist_ok else self._session.mkdir)

    def _is_real_directory(self, path: Path) -> bool:
        return bool(self._session.lstat(self._strip_protocol(path))["type"] == "directory")

    def rmdir(self, path: Path) -> None:
        if not self._is_real_directory(path):
            raise _error(errno.ENOTDIR, path)
        self._session.remove(self._strip_protocol(path))

    def rm_file(self, path: Path) -> None:
        if self._is_real_directory(path):
            raise _error(errno.EISDIR, path)
        self._session.remove(self._strip_protocol(path))

    def rm(self, path: Paths, recursive: bool = False, maxdepth: int | None = None) -> None:
        """Removes files or trees. It never follows a final link, and refuses the root."""
        names = self._expand(path)
        for name in names:
            if posixpath.basename(name) in ("", ".", ".."):
                raise OSError(errno.EINVAL, "refusing to remove the root, '.' or '..'", name)
        for name in sorted(names, reverse=True):
            if recursive and maxdepth is None:
                self._session.remove_all(name)
            elif recursive and self._is_real_directory(name):
                for below in reversed(self.find(name, maxdepth, withdirs=True)):
                    _or_none(self._session.remove, below, [errno.ENOTEMPTY])
            else:
                self.rm_file(name)

    def _pairs(
        self, source: Any, target: Any, isdir: Callable[[str], bool], recursive: bool, depth: Any
    ) -> tuple[Any, Any]:
        """fsspec would choose the targets for a name such as `a[1]` as it does for a pattern."""
        are_names = isinstance(source, str) and isinstance(target, str)
        if not are_names or not has_magic(source) or self._pattern(source):
            return source, target
        names = self.expand_path(source, recursive, depth)
        is_into = (target.endswith("/") or isdir(target)) and not source.endswith("/")
        return names, other_paths(names, target, exists=is_into)

    def copy(
        self, path1: Paths, path2: Paths, recursive: bool = False, *args: Any, **kwargs: Any
    ) -> None:
        depth = args[0] if args else kwargs.get("maxdepth")
        pairs = self._pairs(path1, path2, self.isdir, recursive, depth)
        super().copy(*pairs, recursive, *args, **kwargs)

    def get(
        self,
        rpath: Paths,
        lpath: Any,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        """Downloads files in batches."""
        lpath = make_path_posix(lpath) if isinstance(lpath, str) else lpath
        pairs = self._pairs(rpath, lpath, os.path.isdir, recursive, maxdepth)
        transfer = Transfer(self, callback, kwargs)
        AbstractFileSystem.get(transfer, *pairs, recursive, maxdepth=maxdepth, **kwargs)
        transfer.download()

    def cp_file(self, path1: Path, path2: Path, **kwargs: Any) -> None:
        if self.isdir(path1):
            self.makedirs(path2, exist_ok=True)
        else:
            self._transfer(self._session.copy, path1, path2)

    def expand_path(
        self, path: Paths, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any
    ) -> list[str]:
        if maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")
        found: set[str] = set()
        for each in [path] if isinstance(path, str | os.PathLike) else path:
            if not kwargs.get("assume_literal") and (pattern := self._pattern(each)):
                with suppress(FileNotFoundError):
                    found.update(super().expand_path([pattern], recursive, maxdepth, **kwargs))
            elif recursive and not self.isfile(each):
                found.update(self.find(each, maxdepth, withdirs=True))
            else:
                found.add(self._strip_protocol(each))
        if not found:
            raise _error(errno.ENOENT, path)
        return sorted(found)

    def _outermost(self, names: list[str], paths: Paths) -> list[str]:
        """Omits names that move with an earlier one, and the `d` that `d/**` matches."""
        given = [paths] if isinstance(paths, str | os.PathLike) else paths
        patterns = set(map(self._strip_protocol, given))
        kept: dict[PurePosixPath, str] = {}
        for name in names:
            path = PurePosixPath(name)
            is_base = name not in patterns and posixpath.join(name, "**") in patterns
            parents = takewhile(lambda each: each.name != "..", (path, *path.parents))
            if not is_base and not any(each in kept for each in parents):
                kept[path] = name
        return list(kept.values())

    def mv(self, path1: Paths, path2: Paths, recursive: bool = True, **kwargs: Any) -> None:
        """Renames atomically. Like `shutil.move`, it moves into a directory that exists."""
        if kwargs.get("maxdepth") is not None:
            raise ValueError("mv moves whole directories, and takes no maxdepth")
        sources = self._expand(path1)
        # The meaning of the target must not depend on how many files match.
        is_one_name = isinstance(path1, str | os.PathLike) and not self._pattern(path1)
        if not isinstance(path2, str | os.PathLike):
            targets = list(path2)
        elif sources == [self._strip_protocol(path2)]:
            targets = [path2]
        elif not is_one_name or os.fspath(path2).endswith("/") or self.isdir(path2):
            sources = self._outermost(sources, path1)
            targets = [posixpath.join(path2, posixpath.basename(name)) for name in sources]
        else:
            targets = [path2]
        if len(targets) != len(sources) or len(set(targets)) != len(sources):
            raise ValueError("mv needs a different target for each source")
        for source, target in zip(sources, targets, strict=True):
            self._transfer(self._session.rename, source, target)

    def symlink(self, target: Path, path: Path) -> None:
        """Creates a link at `path`. Only a mount can follow one whose target is absolute."""
        self._create(path, lambda name: self._session.symlink(os.fspath(target), name))

    def chmod(self, path: Path, mode: int) -> None:
        self._session.chmod(self._strip_protocol(path), mode)

    def fork(self, source: Path, target: Path) -> None:
        """Creates a writable copy-on-write clone of a directory. `target` must not exist."""
        self._transfer(self._session.fork, source, target)

    def snapshot(self, directory: Path, name: str) -> str:
        """Creates a read-only snapshot, and returns its path: `directory/.snap/name`."""
        path: str = self._strip_protocol(directory)
        self._session.snapshot(path, name)
        return posixpath.join(path, ".snap", name)
