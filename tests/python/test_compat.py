"""Calls that an earlier release accepted must still be accepted.

To record a release, run this file with its wheel, and append the output to tests/compat/python.txt.
"""

import inspect
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dfs

RECORD = Path(__file__).parents[1] / "compat/python.txt"


def parameters(function: Any) -> list[str]:
    signature = inspect.signature(function)
    bare = [each.replace(annotation=each.empty) for each in signature.parameters.values()]
    # The representation of fsspec's default callback has its address.
    bare = [each.replace(default=...) if each.name == "callback" else each for each in bare]
    return str(inspect.Signature(bare))[1:-1].split(", ")


def instances(cluster: dfs.LocalCluster) -> dict[str, Any]:
    fs = dfs.FileSystem()
    with fs.open("/file", "wb") as file:
        return {"dfs": dfs, "File": file, "FileSystem": fs, "LocalCluster": cluster}


def describe(cluster: dfs.LocalCluster) -> Iterator[str]:
    """Leaves out what is inherited from fsspec and io."""
    for owner, value in instances(cluster).items():
        own = {*vars(type(value)), *(vars(value) if owner != "FileSystem" else ())}
        names = [name for name in own if name[0] != "_" or name in ("__init__", "__enter__")]
        for name in sorted(dfs.__all__ if value is dfs else names):
            member = inspect.getattr_static(value, name)
            signature = f"({', '.join(parameters(member))})" if inspect.isfunction(member) else ""
            yield f"{owner}.{name}{signature}"


def test_recorded_interface(shared_cluster: dfs.LocalCluster, fs: dfs.FileSystem) -> None:
    owners = instances(shared_cluster)
    lines = [line for line in RECORD.read_text().splitlines() if line and line[0] != "#"]
    for line in lines:
        path, _, recorded = line.removesuffix(")").partition("(")
        owner, name = path.split(".")
        member = inspect.getattr_static(owners[owner], name)
        if recorded:
            old, new = recorded.split(", "), parameters(member)
            named = [each for each in old if each not in ("*args", "**kwargs")]
            added = new[len(named) :]
            assert new[: len(named)] == named and ("**kwargs" in old) <= ("**kwargs" in new), line
            assert "*args" in old or all("=" in each or "*" in each for each in added), line
    assert set(describe(shared_cluster)) <= set(lines), "record the new interface"


if __name__ == "__main__":
    with dfs.LocalCluster("128MiB") as local:
        known = RECORD.read_text().splitlines()
        print(*(line for line in describe(local) if line not in known), sep="\n")
