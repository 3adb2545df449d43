#!/usr/bin/env bash
# Prints the peak memory and CPU time of `dfs save` and `dfs restore`, which a saver runs as child
# processes. Every file has a chunk of its own, the worst case, and every directory has 100 files.
# Needs python3, GNU time, and 3 KB of memory and 2 KB in $TMPDIR per file.
# Usage: tests/bench/save_memory.sh [FILES]
# shellcheck disable=SC1091,SC2154 # cluster.sh sets $address, $bin, $pids and $scratch.
set -euo pipefail
source "$(dirname "$0")/../cluster.sh"
files=${1:-300000}
export DFS_MEMORY=$((files / 250 + 256))MiB

dfs() { "$bin/dfs" --nodes "$address" "$@"; }

# measure NAME ARGUMENTS...
measure() { command time -f "$1: %M KiB, %U + %S s" "$bin/dfs" --nodes "$address" "${@:2}"; }

archive() {
    python3 - "$files" <<'PYTHON'
import os, sys, tarfile
for number in range(int(sys.argv[1])):
    header = tarfile.TarInfo(f"{number // 10000}/{number // 100}/{number}")
    header.size = 1536
    sys.stdout.buffer.write(header.tobuf() + os.urandom(header.size))
sys.stdout.buffer.write(bytes(1024))
PYTHON
}

node
archive | dfs put --tar - /files
measure "first save" save "$scratch/saves" --keep 6
dfs snapshot /files/0 before
dfs rm /files/0/0/0
measure "save after a snapshot and a change" save "$scratch/saves" --keep 6
kill -9 "${pids[0]}"
wait "${pids[0]}" 2>/dev/null || true
node
measure restore restore "$scratch/saves"
