#!/usr/bin/env bash
# Times the commands that work on whole trees, and their equivalents through a mount. Each round
# starts a new cluster of three nodes. Needs root, python3, and 3 GiB in /dev/shm. Saves go to
# $TMPDIR. Prints one line per measurement, in seconds.
# The small files are in 2,000 directories. `cp` finishes with `sync`, or reads through a new mount.
# Usage: tests/bench/subtrees.sh [ROUNDS]
# shellcheck disable=SC1091,SC2154 # cluster.sh sets $bin, $first, $mnt and $scratch.
set -euo pipefail
source "$(dirname "$0")/../cluster.sh"
export DFS_MEMORY=4GiB
local_files=$(mktemp -d /dev/shm/dfs-XXXXXX)
trap 'end_cluster; rm -rf "$local_files"' EXIT
cd "$local_files"

dfs() { "$bin/dfs" --nodes "$first" "$@"; }

# measure NAME COMMAND...
measure() {
    local TIMEFORMAT="$1: %R"
    { time "${@:2}" >/dev/null 2>&3; } 3>&2 2>&1
}

copy_in() { cp -r "$1" "$mnt" && sync "$mnt"; }

# The mount exits once it has flushed everything, and its successor has empty caches.
remount() {
    "$bin/dfs" umount "$mnt"
    mount_cluster mount
}

replace_cluster() {
    ((${#pids[@]} == 0)) || { "$bin/dfs" umount "$mnt" && dfs shutdown --yes &>/dev/null; }
    wait
    pids=()
    rm -f "$scratch"/ready-*
    start_cluster
    mount_cluster mount
}

python3 - <<'PYTHON'
import os, pathlib
for name, directories, files, size in ("small", 2000, 50, 1000), ("large", 1, 8, 128 << 20):
    for directory in range(directories):
        os.makedirs(f"{name}/{directory}")
        for file in range(files):
            pathlib.Path(f"{name}/{directory}/{file}").write_bytes(os.urandom(size))
PYTHON

for ((round = 0; round < ${1:-3}; round++)); do
    for tree in large small; do
        replace_cluster
        measure "cp -r into a mount, $tree" copy_in "$tree"
        remount
        measure "cp -r from a mount, $tree" cp -r "$mnt/$tree" copy
        rm -r copy
        replace_cluster
        measure "put -r, $tree" dfs put -r "$tree" /
        measure "get -r, $tree" dfs get -r "/$tree" copy
        rm -r copy
    done
    measure du dfs du /small
    measure "du, repeated" dfs du /small
    measure snapshot dfs snapshot /small first
    measure fork dfs fork /small/.snap/first /fork
    measure "rm -r of the fork" dfs rm -r /fork
    dfs rm -r /small/.snap/first
    dfs put -r large / >/dev/null
    measure save dfs save "$scratch/saves"
    measure "save, repeated" dfs save "$scratch/saves"
    replace_cluster
    measure restore dfs restore "$scratch/saves"
    rm -r "$scratch/saves"
done
