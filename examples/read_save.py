#!/usr/bin/env python3
"""Copies the files of a save into a new directory, without dfs.

    read_save.py [--snapshots] SAVES NEW [SAVE]

SAVES is the directory into which `dfs save` has written; its README.txt describes the format. SAVE
is the name of a save, or the newest is taken. Leaves out owners, extended attributes and special
files, and checks no hashes. `dfs restore` does all that. With --snapshots, each snapshot becomes a
full copy in the `.snap` of its directory.
"""

import base64
import decimal
import json
import os
import pathlib
import sys


def raw(entry, key):
    """The bytes of a key that is text, or base64 if its name ends with 64."""
    coded = entry.get(key + "64")
    return entry.get(key, "").encode() if coded is None else base64.b64decode(coded)


def path_below(directory, entry):
    """The path of a name in a directory. In a forged save, it could lead out of there."""
    name = raw(entry, "name")
    if name in (b"", b".", b"..") or b"/" in name:
        sys.exit(f"refused: {name} is no name of a file")
    return os.path.join(directory, name)


def read(name):
    pack, offset, length = places[name]
    with open(pack, "rb") as file:
        file.seek(offset)
        return file.read(length)


def make_file(path, entry):
    with open(path, "xb") as file:
        file.write(raw(entry, "text"))
        for run in entry.get("data", []):
            file.seek(run["at"])
            skip = run.get("skip", 0)
            file.write(read(run["object"])[skip : skip + run["length"]])
        file.truncate(entry["size"])


def make(path, entry):
    if entry["type"] == "symlink":
        return os.symlink(raw(entry, "target"), path)
    if entry["type"] == "directory":
        os.mkdir(path)
        for name in entry.get("names", []):
            for line in read(name).splitlines():
                below = json.loads(line)
                make(path_below(path, below), below)
    elif entry["type"] != "file":
        return print("left out:", path, file=sys.stderr)
    elif entry.get("link") in links:
        return os.link(links[entry["link"]], path)
    else:
        make_file(path, entry)
        if "link" in entry:
            links[entry["link"]] = path
    os.chmod(path, int(entry["mode"], 8))
    time = int(decimal.Decimal(entry["mtime"]) * 10**9)
    os.utime(path, ns=(time, time))


def make_snapshot(path: bytes, snapshot: dict) -> None:
    for name in [*filter(None, raw(snapshot, "of").split(b"/")), b".snap"]:
        path = path_below(path, {"name64": base64.b64encode(name)})
        if os.path.islink(path):
            sys.exit(f"refused: {path!r} is no directory")
        os.makedirs(path, exist_ok=True)
    links.clear()
    make(path_below(path, snapshot), snapshot)


with_snapshots = "--snapshots" in sys.argv
if with_snapshots:
    sys.argv.remove("--snapshots")
if len(sys.argv) not in (3, 4):
    sys.exit(__doc__)
saves, places, links = pathlib.Path(sys.argv[1]), {}, {}
chosen = sys.argv[3:] or [path.name for path in saves.glob("saves/????-??-??T??????Z")]
save = json.loads((saves / "saves" / max(chosen)).read_text())
for pack in save["packs"]:
    path = saves / "packs" / pack[:2] / pack
    for line in path.with_suffix(".list").read_text().splitlines():
        name, offset, length = line.split()
        places[name] = path.with_suffix(".pack"), int(offset), int(length)
make(os.fsencode(sys.argv[2]), save)
if with_snapshots:
    for name in save.get("snapshots", []):
        for entry in read(name).splitlines():
            make_snapshot(os.fsencode(sys.argv[2]), json.loads(entry))
