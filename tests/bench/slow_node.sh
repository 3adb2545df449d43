#!/usr/bin/env bash
# Times eight writes of 128 MiB to five nodes, of which one is limited to 8 MiB/s, and eight more
# after that node is killed. Needs root. Prints one line per write, in seconds.
# Usage: tests/bench/slow_node.sh
# shellcheck disable=SC1091,SC2154 # cluster.sh sets $bin, $first, $mnt and $pids.
set -euo pipefail
source "$(dirname "$0")/../cluster.sh"
data=$(mktemp /dev/shm/dfs-XXXXXX)
trap 'end_cluster; rm -f "$data"' EXIT
head -c 128M /dev/urandom >"$data"

# measure NAME
measure() {
    local TIMEFORMAT="$1: %R"
    for _ in {1..8}; do
        time dd if="$data" of="$mnt/file" bs=1M conv=fsync status=none
        rm "$mnt/file"
    done 2>&1
}

start_cluster
node --join "$first"
node --join "$first" --rate 8MiB
mount_cluster mount
measure "with the slow node"

disown "${pids[-1]}"
kill -9 "${pids[-1]}"
unset 'pids[-1]'
until "$bin/dfs" --nodes "$first" status | grep -w dead >/dev/null; do sleep 0.2; done
measure "without it"
