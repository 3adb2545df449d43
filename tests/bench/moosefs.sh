#!/usr/bin/env bash
# Compares dfs with MooseFS, using the fio jobs and `dfs bench`. Each has three storage servers and
# keeps two replicas in RAM. Needs root, fio and the packages moosefs-{master,chunkserver,client}.
# MooseFS runs on tmpfs, with one master and no trash. Both have their default cache settings.
# Draws the results of `dfs bench` in tests/bench/moosefs.svg.
# Usage: tests/bench/moosefs.sh [OPTIONS OF dfs bench]
# shellcheck disable=SC1091,SC2154 # cluster.sh sets $bin, $root and $scratch.
set -euo pipefail

# Chunk servers refuse a master at 127.0.0.1, so use another address in a private network namespace.
# The PID namespace ends mfsmount, which would otherwise outlive an interrupted run.
[[ -n ${DFS_UNSHARED:-} ]] ||
    DFS_UNSHARED=1 exec unshare --net --pid --mount-proc --kill-child "$0" "$@"
master=192.0.2.1
ip link set lo up
ip address add "$master/32" dev lo

source "$(dirname "$0")/../cluster.sh"
export DFS_MEMORY=3GiB

# Waits up to 30 s for a command to succeed.
wait_for() {
    for _ in {1..300}; do
        "$@" &>/dev/null && return
        sleep 0.1
    done
    cat "$scratch"/*.log >&2
    echo "timed out waiting for: $*" >&2
    exit 1
}

mount_tmpfs() {
    mkdir "$1"
    mount -t tmpfs -o size=4g tmpfs "$1"
    mounts+=("$1")
}

# start_daemon PROGRAM DIRECTORY SETTING...
start_daemon() {
    # MooseFS would otherwise run at a higher priority than dfs and the load.
    printf '%s\n' WORKING_{USER,GROUP}=root NICE_LEVEL=0 "DATA_PATH=$2" "${@:3}" >"$2/config"
    "$1" -f -c "$2/config" >>"$scratch/moosefs.log" 2>&1 &
    pids+=($!)
}

start_moosefs() {
    local data=$scratch/master port
    mount_tmpfs "$data"
    cp /var/lib/mfs/metadata.mfs.empty "$data/metadata.mfs"
    echo '* / rw,alldirs,admin,maproot=0:0' >"$data/exports"
    start_daemon mfsmaster "$data" "EXPORTS_FILENAME=$data/exports"
    mkdir "$scratch/moosefs"
    mounts+=("$scratch/moosefs")
    wait_for mount_moosefs
    for port in 9431 9432 9433; do
        data=$scratch/chunks-$port
        mount_tmpfs "$data"
        echo "$data" >"$data/disks"
        start_daemon mfschunkserver "$data" "HDD_CONF_FILENAME=$data/disks" \
            "MASTER_HOST=$master" "CSSERV_LISTEN_PORT=$port"
    done
    wait_for chunk_servers_registered
    mfssetgoal 2 "$scratch/moosefs" >/dev/null
    mfssettrashtime 0 "$scratch/moosefs" >/dev/null
}

# The total size exceeds 8 GiB only once all three have registered.
chunk_servers_registered() { (($(df --output=size "$scratch/moosefs" | tail -n 1) > 8 << 20)); }
mount_moosefs() { mfsmount -H "$master" -o mfsnice=0 "$scratch/moosefs" &>>"$scratch/moosefs.log"; }
mount_dfs() { mount_cluster dfs; }

start_cluster
mount_dfs
start_moosefs

# Later rounds overwrite the files, because MooseFS frees deleted ones too late for the next round.
for round in 1 2 3; do
    for job in write read random-read append; do
        for system in dfs moosefs; do
            umount "$scratch/$system"
            "mount_$system"
            result=$(fio --directory="$scratch/$system" "$root/tests/bench/fio/$job.fio")
            echo "round $round, $job, $system: $(grep -o 'IOPS=[^(]*' <<<"$result")"
        done
    done
done
rm "$scratch"/{dfs,moosefs}/stream.*
"$bin/dfs" bench "$scratch"/{dfs,moosefs} --svg "$scratch/chart.svg" "$@"
sed "s|$scratch/dfs|dfs|; s|$scratch/moosefs|MooseFS|" "$scratch/chart.svg" \
    >"$root/tests/bench/moosefs.svg"
