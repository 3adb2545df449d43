"""Models and data sets in common formats, and the ways in which their libraries read them."""

import io
import os
import random
import tarfile
import zipfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import lmdb  # type: ignore[import, unused-ignore]
import numpy  # type: ignore[import, unused-ignore]
import pyarrow.parquet  # type: ignore[import, unused-ignore]
import safetensors.numpy  # type: ignore[import, unused-ignore]

# The matrices of a transformer layer, in the order of use. The file sorts them by name.
LAYER = {
    "self_attn.q": (2048, 1024),
    "self_attn.k": (1024, 1024),
    "self_attn.v": (1024, 1024),
    "self_attn.o": (1024, 2048),
    "mlp.gate": (3072, 1024),
    "mlp.up": (3072, 1024),
    "mlp.down": (1024, 3072),
}
TENSORS = {f"{layer}.{name}": shape for layer in range(4) for name, shape in LAYER.items()}
IMAGES = [f"{number:04}.jpg" for number in range(600)]
BATCH = random.Random(0).sample(IMAGES, 100)
MATRIX_ROWS, ROW_BYTES = 512, 16 << 10


def random_array(shape: tuple[int, ...], dtype: str) -> Any:
    return numpy.random.default_rng().integers(numpy.iinfo(dtype).max, size=shape, dtype=dtype)


def image(name: str) -> bytes:
    return os.urandom(random.Random(name).randrange(50_000, 150_000))


def write_model(path: Path) -> None:
    tensors = {name: random_array(shape, "uint16") for name, shape in TENSORS.items()}
    safetensors.numpy.save_file(tensors, path)


def read_model(path: Path) -> Iterator[bytes]:
    for tensor in safetensors.numpy.load_file(path).values():
        yield tensor.tobytes()


def read_layers(path: Path) -> Iterator[bytes]:
    with safetensors.safe_open(path, "numpy") as model:
        for name in TENSORS:
            yield model.get_tensor(name).tobytes()


def read_slices(path: Path) -> Iterator[bytes]:
    """Reads what the second of four tensor-parallel ranks needs."""
    with safetensors.safe_open(path, "numpy") as model:
        for name, (rows, columns) in sorted(TENSORS.items()):
            if name.endswith((".o", ".down")):
                yield model.get_slice(name)[:, columns // 4 : columns // 2].tobytes()
            else:
                yield model.get_slice(name)[rows // 4 : rows // 2].tobytes()


def write_zip(path: Path) -> None:
    with zipfile.ZipFile(path, "w") as archive:
        for name in IMAGES:
            archive.writestr(name, image(name))


def read_zip(path: Path) -> Iterator[bytes]:
    with zipfile.ZipFile(path) as archive:
        yield from map(archive.read, BATCH)


def write_lmdb(path: Path) -> None:
    with lmdb.open(str(path), map_size=1 << 30, subdir=False, lock=False) as database:
        with database.begin(write=True) as transaction:
            for name in IMAGES:
                transaction.put(name.encode(), image(name))


def read_lmdb(path: Path, readahead: bool) -> Iterator[bytes]:
    database = lmdb.open(str(path), subdir=False, readonly=True, lock=False, readahead=readahead)
    with database, database.begin() as transaction:
        for name in BATCH:
            yield transaction.get(name.encode())


def write_tar(path: Path) -> None:
    with tarfile.open(path, "w") as shard:
        for name in IMAGES[:200]:
            member, data = tarfile.TarInfo(name), image(name)
            member.size = len(data)
            shard.addfile(member, io.BytesIO(data))


def read_tar(path: Path) -> Iterator[bytes]:
    with tarfile.open(path, "r|") as shard:
        for member in shard:
            if file := shard.extractfile(member):
                yield file.read()


def write_parquet(path: Path) -> None:
    table = pyarrow.table({name: random_array((8 << 16,), "uint64") for name in "abcdefghijkl"})
    pyarrow.parquet.write_table(table, path, row_group_size=1 << 16, use_dictionary=False)


def read_parquet(path: Path) -> Iterator[bytes]:
    for column in pyarrow.parquet.read_table(path, columns=["c", "h"]).columns:
        yield column.to_numpy().tobytes()


def write_matrix(path: Path) -> None:
    path.write_bytes(os.urandom(MATRIX_ROWS * ROW_BYTES))


def read_columns(path: Path) -> Iterator[bytes]:
    """Reads an eighth of each row, with one call per row."""
    with open(path, "rb") as file:
        for row in range(MATRIX_ROWS):
            yield os.pread(file.fileno(), ROW_BYTES // 8, row * ROW_BYTES + ROW_BYTES // 2)


@dataclass
class Reader:
    write: Callable[[Path], None]
    # Yields the data that the application wants.
    read: Callable[[Path], Iterator[bytes]]

    @property
    def file_name(self) -> str:
        return self.write.__name__.removeprefix("write_")


READERS = {
    "model": Reader(write_model, read_model),
    "layers": Reader(write_model, read_layers),
    "slices": Reader(write_model, read_slices),
    "zip": Reader(write_zip, read_zip),
    "lmdb": Reader(write_lmdb, partial(read_lmdb, readahead=True)),
    "lmdb-random": Reader(write_lmdb, partial(read_lmdb, readahead=False)),
    "tar": Reader(write_tar, read_tar),
    "parquet": Reader(write_parquet, read_parquet),
    "columns": Reader(write_matrix, read_columns),
}
