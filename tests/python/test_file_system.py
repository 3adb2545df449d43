"""What the comparisons with fsspec and a local file system do not cover."""

import array
import errno
import io
import os
import pickle
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import fsspec
import pytest

import dfs
from support import MIB, command, run_script


def test_urls_and_names(fs: dfs.FileSystem) -> None:
    name = os.fsdecode(b"/a/\xff %20#")
    fs.pipe({"dfs://a/b": b"1", name: array.array("H", [257])})
    assert fs.cat("dfs:///a/b") == fs.cat(Path("a/b")) == b"1"
    assert fs.cat("/a/*") == fs.cat("/", recursive=True) == {"/a/b": b"1", name: b"\1\1"}
    with pytest.raises(FileNotFoundError) as caught:
        fs.open("dfs:///missing")
    assert (caught.value.errno, caught.value.filename) == (errno.ENOENT, "/missing")


@pytest.mark.parametrize("mode", ["rb", "r", "wb", "a"])
def test_file_name_is_its_url(fs: dfs.FileSystem, mode: str) -> None:
    fs.touch("/a/b")
    with fs.open("a/b", mode) as file:
        assert file.name == "dfs:///a/b"


def test_existing_name_is_not_a_pattern(fs: dfs.FileSystem) -> None:
    fs.pipe({"/a[1]": b"literal", "/a1": b"match"})
    assert fs.cat("/a[1]") == b"literal"
    fs.rm("/a[1]")
    assert fs.ls("/") == ["/a1"]


def test_existing_parent_is_not_a_pattern(fs: dfs.FileSystem) -> None:
    fs.pipe({"/t[K]/0": b"literal", "/tK/1": b"match"})
    # zarr removes empty chunks, whether or not they exist.
    with pytest.raises(FileNotFoundError):
        fs.rm("/t[K]/1")
    fs.rm("/t[K]/*")
    assert fs.find("/") == ["/tK/1"]


def test_batch_reports_a_missing_name_with_brackets(fs: dfs.FileSystem) -> None:
    fs.touch("/a")
    with pytest.raises(FileNotFoundError):
        fs.cat(["/a", "/b[1]"])
    assert fs.cat(["/a", "/b[1]"], on_error="omit") == fs.cat(["/a", "/b*"]) == {"/a": b""}


def test_copy_names_with_brackets(fs: dfs.FileSystem, tmp_path: Path) -> None:
    fs.pipe({"/a[1]/f": b"literal", "/a1/f": b"match"})
    for copy, top in ((fs.cp, "/out"), (fs.get, str(tmp_path))):
        copy("/a[1]/f", f"{top}/file")
        copy(["/a[1]/f"], f"{top}/list/")
        copy("/a[1]", f"{top}/tree", recursive=True)
        copy("/a[1]", top, recursive=True)
    for name in ("file", "list/f", "tree/f", "a[1]/f"):
        assert fs.cat_file(f"/out/{name}") == (tmp_path / name).read_bytes() == b"literal"


@pytest.mark.parametrize("pattern", ["dfs:///a//*.csv", Path("dfs:///a/*.csv")])
def test_number_of_slashes(fs: dfs.FileSystem, pattern: str | Path) -> None:
    fs.touch("/a/1.csv")
    assert fs.cat(pattern) == {"/a/1.csv": b""}


@pytest.mark.parametrize("source", ["/a/*", ["/a/1"]])
def test_move_a_single_match(fs: dfs.FileSystem, source: str | list[str]) -> None:
    fs.touch("/a/1")
    fs.mv(source, "/done")
    assert fs.find("/") == ["/done/1"]


@pytest.mark.parametrize("path", ["/blobs/1", "/model/link"])
def test_transaction_keeps_links_and_modes(fs: dfs.FileSystem, path: str) -> None:
    fs.pipe("/blobs/1", b"old")
    fs.chmod("/blobs/1", 0o600)
    fs.symlink("../blobs/1", "/model/link")
    fs.symlink("cycle", "/cycle")
    with fs.transaction:
        fs.pipe(path, b"new")
        with pytest.raises(OSError):
            fs.pipe("/cycle", b"")
    assert fs.islink("/model/link") and fs.cat("/blobs/1") == b"new"
    assert fs.info("/blobs/1")["mode"] & 0o777 == 0o600


def test_batches(fs: dfs.FileSystem) -> None:
    files = {f"/{size % 7}/{size}": os.urandom(size) for size in [*range(300), 3 * MIB + 1]}
    fs.pipe(files)
    assert list(fs.cat(list(files)).items()) == list(files.items())
    assert fs.cat(["/0/0", "/none"], on_error="omit") == {"/0/0": b""}
    assert isinstance(fs.cat(["/none"], on_error="return")["/none"], FileNotFoundError)
    offsets = [None, -999, -3, 0, 5, 999]
    for start in offsets:
        expected = [files["/0/70"][start:end] for end in offsets]
        assert fs.cat_ranges(["/0/70"] * len(offsets), start, offsets) == expected


def test_mapper_hides_only_missing_keys(fs: dfs.FileSystem) -> None:
    mapper = fs.get_mapper("/map")
    mapper.clear()
    mapper.update({"a": b"", "b/c": b""})
    del mapper["a"]
    for key in ("a", "b", "b/c/d"):
        with pytest.raises(KeyError):
            del mapper[key]
    with pytest.raises(OSError, match="refusing"):
        fs.get_mapper().clear()
    mapper.clear()
    assert fs.ls("/map") == []
    mapper["a"] = b""
    snapshot = fs.snapshot("/map", "v1")
    with pytest.raises(OSError, match="read-only"):
        fs.get_mapper(snapshot).pop("a")
    fs.rm(snapshot, recursive=True)


def test_forks_and_snapshots(fs: dfs.FileSystem) -> None:
    fs.pipe("/base/file", b"old")
    fs.symlink("base", "/link")
    fs.fork("/link", "/trials/1")
    snapshot = fs.snapshot("/base", "v1")
    fs.pipe("/base/file", b"new")
    assert fs.cat("/trials/1/file") == fs.cat(f"{snapshot}/file") == b"old"
    assert fs.du("/base") == 3
    with pytest.raises(OSError, match="read-only"):
        fs.pipe(f"{snapshot}/file", b"")
    with pytest.raises(FileExistsError):
        fs.fork("/base", "/trials/1")
    fs.rm(snapshot, recursive=True)
    assert not fs.exists(snapshot)


@pytest.mark.parametrize("root", ["", "/", "dfs://", "//", "/.", "/a/.."])
def test_root_is_not_removed(fs: dfs.FileSystem, root: str) -> None:
    fs.touch("/a/file")
    for maxdepth in (None, 5):
        with pytest.raises(OSError, match="refusing"):
            fs.rm(root, recursive=True, maxdepth=maxdepth)
    assert fs.exists("/a/file")


def test_errors_name_source_and_target(fs: dfs.FileSystem) -> None:
    fs.pipe({"/a/file": b"", "/b/file": b""})
    with pytest.raises(FileExistsError, match="'/a' -> '/b'"):
        fs.fork("/a", "dfs://b")
    for call, source in ((fs.fork, "/a"), (fs.mv, "/a"), (fs.cp, "/a/file")):
        with pytest.raises(NotADirectoryError, match=f"'{source}' -> '/b/file/c'"):
            call(source, "/b/file/c")


def test_move_several(fs: dfs.FileSystem) -> None:
    fs.pipe({"/a/1": b"", "/a/2": b"", "/b/1": b""})
    with pytest.raises(ValueError):
        fs.mv("/*/1", "/c")
    with pytest.raises(FileNotFoundError):
        fs.mv("/missing", "/d/e")
    fs.mv("/a/*", "/c")
    assert fs.find("/", withdirs=True) == ["/", "/a", "/b", "/b/1", "/c", "/c/1", "/c/2"]


@pytest.mark.parametrize("source", ["/d/**", "/d/**/*", ["dfs://d/**"], ["/d/*", "/d/s/t/b"]])
@pytest.mark.parametrize("name", ["a", "c"])
def test_move_nested_matches(fs: dfs.FileSystem, source: str | list[str], name: str) -> None:
    fs.pipe({"/d/a": b"", f"/d/s/{name}": b"", "/d/s/t/b": b""})
    fs.mv(source, "/e")
    assert fs.find("/") == ["/e/a", f"/e/s/{name}", "/e/s/t/b"]


def test_symbolic_links(fs: dfs.FileSystem) -> None:
    fs.pipe("/blobs/1", b"weights")
    fs.symlink("../../blobs/1", "/models/v1/file")
    fs.symlink("v1", "/models/latest")
    fs.symlink("/etc/hosts", "/absolute")
    fs.symlink("missing", "/dangling")
    fs.symlink(".", "/cycle")
    assert fs.cat("/models/latest/file") == b"weights"
    assert [(e["type"], e["size"]) for e in fs.ls("/models/latest", True)] == [("file", 7)]
    assert fs.lexists("/dangling") and fs.islink("/dangling") and not fs.exists("/dangling")
    assert len(fs.find("/")) == 6
    with pytest.raises(OSError, match="/etc/hosts"):
        fs.cat("/absolute")
    fs.rm("/models/latest/", recursive=True)
    fs.rm("/cycle", recursive=True, maxdepth=3)
    fs.rm(["/models/v1/file", "/absolute", "/dangling"])
    assert fs.find("/") == ["/blobs/1"]


@pytest.mark.parametrize("source", ["d", "d/", "d/*", "d/**", "d/link", "d/link/", "d/link/*"])
def test_copy_directory_links(fs: dfs.FileSystem, tmp_path: Path, source: str) -> None:
    local = fsspec.filesystem("file", auto_mkdir=True)

    def tree(system: Any, top: str) -> dict[str, str]:
        found = system.find(top, withdirs=True, detail=True)
        return {name.removeprefix(top): info["type"] for name, info in found.items()}

    for system, top in ((fs, ""), (local, str(tmp_path))):
        system.pipe({f"{top}/{name}": b"" for name in ("d/a", "real/b", "real/sub/c")})
    fs.symlink("../real", "/d/link")
    (tmp_path / "d/link").symlink_to("../real")
    local.cp(f"{tmp_path}/{source}", f"{tmp_path}/local", recursive=True)
    fs.cp(source, "/copy", recursive=True)
    fs.get(source, f"{tmp_path}/got", recursive=True)
    assert tree(fs, "/copy") == tree(local, f"{tmp_path}/got") == tree(local, f"{tmp_path}/local")


def test_umask(fs: dfs.FileSystem) -> None:
    run_script("""
        for umask in (0o002, 0o077):
            os.umask(umask)
            fs.pipe(f"/{umask}/piped", b"")
            fs.open(f"/{umask}/opened", "wb").close()
            modes = [e["mode"] & 0o777 for e in fs.find(f"/{umask}", 1, True, True).values()]
            assert modes == [0o777 & ~umask, 0o666 & ~umask, 0o666 & ~umask], modes
    """)


def test_reader_key_reads_everything_and_writes_nothing(fs: dfs.FileSystem, tmp_path: Path) -> None:
    fs.pipe("/a/private", b"data")
    fs.chmod("/a/private", 0)
    command("keygen", "--role=reader", tmp_path / "key")
    reader = dfs.FileSystem(secret_file=tmp_path / "key")
    assert reader.cat("/a/private") == reader.open("/a/private").read() == b"data"
    assert reader.du("/a") == 4
    with pytest.raises(OSError, match="key"):
        reader.pipe("/a/private", b"")
    assert fs.cat("/a/private") == b"data"


def test_pickles_hold_no_key(fs: dfs.FileSystem, shared_cluster: dfs.LocalCluster) -> None:
    fs.pipe("/file", b"12345")
    file = fs.open("/file")
    file.read(2)
    pickled = pickle.dumps((fs, file))
    lines = Path(shared_cluster.secret_file).read_bytes().splitlines()
    key = max((word for line in lines for word in line.split()), key=len)
    assert key not in pickled and key not in fs.to_json().encode()
    run_script(f"""
        import pickle
        with dfs.LocalCluster("128MiB"):
            fs, file = pickle.loads({pickled!r})
            assert (fs.cat("/file"), file.read()) == (b"12345", b"345")
    """)
    with fs.open("/file", "wb") as writer, pytest.raises(TypeError):
        pickle.dumps(writer)


def test_closed_file_can_be_pickled(fs: dfs.FileSystem) -> None:
    fs.pipe("/file", b"1\n2\n3\n")
    with fs.open("/file") as file:
        assert (next(file), next(file)) == (b"1\n", b"2\n")
    assert pickle.loads(pickle.dumps(file)).read() == b"3\n"


def test_calls_of_torch_checkpoints(fs: dfs.FileSystem) -> None:
    with fs.open("/kept", "wb", autocommit=False) as kept:
        assert kept.write(b"data") == kept.tell() == 4
        with pytest.raises(io.UnsupportedOperation):
            kept.fileno()
    assert not fs.exists("/kept")
    kept.commit()
    fs.open("/kept", "wb", autocommit=False).discard()
    fs.rename("dfs:///kept", "dfs:///renamed")
    assert fs.cat(fs.ls("/")) == {"/renamed": b"data"}


def test_transactions(fs: dfs.FileSystem) -> None:
    with fs.transaction:
        fs.pipe("/a", b"1")
        with fsspec.open("dfs:///b", "w") as file:
            file.write("2")
        assert not fs.exists("/a") and not fs.exists("/b")
    with pytest.raises(KeyError), fs.transaction:
        fs.pipe("/a", b"changed")
        raise KeyError
    assert fs.cat(fs.ls("/")) == {"/a": b"1", "/b": b"2"}


def test_one_exclusive_create_wins(fs: dfs.FileSystem) -> None:
    with ThreadPoolExecutor(8) as pool:
        tries = [pool.submit(fs.pipe_file, "/a", bytes([n]), mode="create") for n in range(8)]
    (winner,) = (n for n in range(8) if not isinstance(tries[n].exception(), FileExistsError))
    assert fs.cat(fs.ls("/")) == {"/a": bytes([winner])}


def test_concurrent_appends_stay_whole(fs: dfs.FileSystem) -> None:
    lines = [letter * 100_000 + b"\n" for letter in (b"a", b"b", b"c")]

    def append(line: bytes) -> None:
        with fs.open("/log", "ab") as file:
            file.writelines([line] * 30)

    with ThreadPoolExecutor() as pool:
        list(pool.map(append, lines))
    assert sorted(fs.open("/log")) == sorted(lines * 30)


def test_rewinding_shows_changes(fs: dfs.FileSystem) -> None:
    fs.write_text("/file", "old")
    with fs.open("/file") as file:
        assert file.read(100) == b"old"
        fs.write_text("/file", "changed")
        file.seek(0)
        assert file.read(100) == b"changed"


@pytest.mark.parametrize("cache", ["blockcache", "filecache", "simplecache"])
@pytest.mark.parametrize("size", [0, 6 * MIB])
def test_local_caches(fs: dfs.FileSystem, tmp_path: Path, cache: str, size: int) -> None:
    url, options = f"{cache}::dfs:///file", {cache: {"cache_storage": str(tmp_path)}}
    with fsspec.open(url, "wb", **options) as file:
        file.write(data := os.urandom(size))
    for length in (10, size, size):
        with fsspec.open(url, **options) as file:
            assert file.read(length) == data[:length]


def test_mistaken_options() -> None:
    with pytest.warns(UserWarning, match="'secret'"):
        dfs.FileSystem(secret="client.secret")
    with pytest.raises(ValueError):
        dfs.FileSystem(cache="plenty")
    with pytest.raises(ValueError):
        dfs.FileSystem(timeout=0)


def test_open_file_outlives_its_name(fs: dfs.FileSystem) -> None:
    fs.pipe("/file", data := os.urandom(MIB))
    with fs.open("/file", cache_type="none") as file:
        fs.pipe("/file", b"new")
        assert file.read(1 << 50) == data
    with pytest.raises(ValueError):
        file.read()


def test_failed_write_is_never_committed(cluster: dfs.LocalCluster) -> None:
    fs = dfs.FileSystem()
    fs.pipe("/small/file", b"old")
    command("quota", "/small", "1MiB")
    file = fs.open("/small/file", "wb", autocommit=False)
    with pytest.raises(OSError) as caught, file:
        file.write(os.urandom(16 * MIB))
    assert caught.value.errno == errno.EDQUOT
    with pytest.raises(OSError, match="earlier write"):
        file.commit()
    file.discard()
    assert fs.cat(fs.ls("/small")) == {"/small/file": b"old"}


def test_transaction_with_a_failed_write_commits_nothing(cluster: dfs.LocalCluster) -> None:
    fs = dfs.FileSystem()
    fs.mkdir("/small")
    command("quota", "/small", "1MiB")
    with pytest.raises(OSError), fs.transaction:
        fs.pipe("/index", b"new")
        fs.open("/small/data", "wb").write(os.urandom(16 * MIB))
    assert fs.find("/") == []


def test_put_and_get_trees(fs: dfs.FileSystem, tmp_path: Path) -> None:
    sizes = [*range(150), MIB // 2 - 1, MIB // 2, MIB // 2 + 1, 5 * MIB]
    files = {f"{size % 3}/{size}": os.urandom(size) for size in sizes}
    local = fsspec.filesystem("file", auto_mkdir=True)
    local.pipe({f"{tmp_path}/in/{name}": data for name, data in files.items()})
    (tmp_path / "in/empty").mkdir()
    up, down = fsspec.Callback(), fsspec.Callback()
    with fs.transaction:
        fs.put(f"{tmp_path}/in", "/tree", recursive=True)
        assert fs.find("/") == []
    fs.put(f"{tmp_path}/in/", "/tree", recursive=True, callback=up)
    fs.get("/tree", f"{tmp_path}/out", recursive=True, callback=down)
    assert up.value == up.size == down.value == down.size == len(files) + 5
    assert {name: (tmp_path / "out" / name).read_bytes() for name in files} == files
    assert (tmp_path / "out/empty").is_dir()
    with pytest.raises(FileExistsError):
        fs.put(f"{tmp_path}/in/0/0", "/tree/1/1", mode="create")
    with pytest.raises(FileNotFoundError):
        fs.get("/missing", f"{tmp_path}/missing")


def test_threads_get_each_line_once(fs: dfs.FileSystem) -> None:
    lines = [b"%06d%s\n" % (n, b"x" * (n % 50)) for n in range(100_000)]
    fs.pipe("/lines", b"".join(lines))
    with fs.open("/lines") as file, ThreadPoolExecutor() as pool:
        parts = [pool.submit(file.readlines) for _ in range(3)]
        while not parts[0].done():
            file.tell()
        assert sorted(line for part in parts for line in part.result()) == lines


def test_first_mistakes_are_explained(fs: dfs.FileSystem, tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match="no host"):
        fs.exists("dfs://host:7400/x")
    with pytest.raises(OSError, match="LocalCluster.*DFS_NODES") as caught:
        dfs.FileSystem(f"unix:{tmp_path}/s", timeout=0.3).ls("/")
    assert "quorum" not in str(caught.value)
    message = run_script("""
        del os.environ["DFS_SECRET_FILE"]
        try:
            dfs.FileSystem().ls("/")
        except OSError as error:
            print(error)
    """)
    assert "secret_file=" in message and "--" not in message
