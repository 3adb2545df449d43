#!/usr/bin/env bash
# Replaces a mount of the last release with this one and back, as planned and after crashes, on a
# node of the old release. The shell keeps files open throughout.
# Needs /dev/fuse, fusermount3 and setfattr.
# Usage: tests/replace_old_mount.sh [OLD [NEW_PROGRAMS]]
# OLD is a commit or a directory of programs.
set -euo pipefail
root=$(realpath "$(dirname "$0")/..")
fail() { echo "FAILED: $*" >&2; exit 1; }

old=${1:-$(awk 'END { print $3 }' "$root/tests/releases.txt")}
[[ -d $old ]] || old=$("$root/tests/build_release.sh" "$old")
new=${2:-$root/target/debug}
[[ -n ${2:-} ]] || cargo build --bins --manifest-path "$root/Cargo.toml"
old=$(realpath "$old") new=$(realpath "$new")

work=$(mktemp -d) point=$work/mount
export DFS_NODES=unix:$work/node.sock
end() {
    (($? == 0)) || tail -n 20 "$work"/*.log >&2
    exec 3<&- 4<&-
    fusermount3 -u -z "$point" || true
    mapfile -t children < <(jobs -p)
    kill "${children[@]}" 2>/dev/null || true
    wait
    rm -rf --one-file-system "$work"
}
trap end EXIT

# start NAME COMMAND...: runs it in the background until it is ready, and sets `pid`.
start() {
    local log=$work/$1.log deadline=$((SECONDS + 60))
    shift
    : >"$log"
    "$@" >>"$log" 2>&1 3<&- 4<&- &
    pid=$!
    until grep -q '^ready' "$log"; do
        kill -0 "$pid" 2>/dev/null || fail "$* has exited"
        ((SECONDS < deadline)) || fail "$* is not ready"
        sleep 0.1
    done
}

# take_over PROGRAMS: starts a mount process, and checks the open files through it.
step=0
take_over() {
    start "mount-$((++step))" "$1/dfs-mount" --foreground --replace "$point"
    echo "$step" >&3
    sync "$point/lines" "$point"
    [[ $("$new/dfs" get /lines -) == "$(seq "$step")" ]] || fail "lines are missing"
    cmp "$work/data" /dev/fd/4 || fail "the unlinked file has changed"
    # The layout of SETXATTR depends on the first process's handshake.
    setfattr -n user.step -v "$step" "$point/lines"
    [[ $(getfattr --only-values -n user.step "$point/lines" 2>/dev/null) == "$step" ]] ||
        fail "the attribute differs"
    sync "$point/lines"
    # A signal must end a wait for a lock, even if the connection has refused an interrupt.
    flock "$point/lines" timeout -s KILL 20 flock -w 0.2 -E 9 "$point/lines" true && status=0 ||
        status=$?
    ((status == 9)) || fail "flock -w has exited with $status"
}

# replace PROGRAMS: a planned replacement.
replace() {
    local previous=$pid
    take_over "$1"
    wait "$previous" || fail "the replaced process has failed"
}

# recover PROGRAMS: a replacement after a crash.
recover() {
    kill -KILL "$pid"
    wait "$pid" 2>/dev/null || true
    take_over "$1"
}

mkdir "$point"
start node "$old/dfs-node" --bootstrap --listen "$DFS_NODES" --memory 128MiB
start mount-0 "$old/dfs-mount" --foreground "$point"
head -c 3M /dev/urandom | tee "$work/data" >"$point/unlinked"
exec 3>>"$point/lines" 4<"$point/unlinked"
rm "$point/unlinked"

echo "== old to new"
replace "$new"
echo "== new to new after a crash, which ends the dead session on the old node"
mkdir "$point/delegated"
echo data >"$point/delegated/file"
sync "$point"
recover "$new"
"$new/dfs" sync
echo "== new to old, and an old process that crashes"
replace "$old"
recover "$new"
echo "== new to old after a crash, and back"
recover "$old"
replace "$new"

# switch PROGRAMS: starts a mount process, and takes none of the errors that it inherits.
switch() {
    local options=rw
    # Otherwise it could not lose a closed file. 0.8.0 lacks the option, and always behaves so.
    [[ $1 == "$old" ]] || options=buffered
    start "mount-$((++step))" "$1/dfs-mount" --foreground --replace -o "$options" "$point"
}

# lose PROGRAMS NAME: crashes with a buffered write in NAME/part, and recovers with these programs.
lose() {
    mkdir -p "$point/$2/part"
    touch "$point/$2/part/data"
    # On a busy machine, the mount can commit the write before it is killed.
    for _ in {1..10}; do
        sync "$point"
        seq 100 | dd of="$point/$2/part/data" bs=8 status=none
        kill -KILL "$pid"
        wait "$pid" 2>/dev/null || true
        switch "$1"
        ! grep -q 'may be lost' "$work/mount-$step.log" || return 0
    done
    fail "nothing was lost"
}

fails_once() {
    ! "$@" 2>/dev/null || fail "$* has not reported the loss"
    "$@" >/dev/null || fail "$* has failed twice"
}

echo "== pending reports, old to new"
switch "$old"
lose "$old" up
switch "$new"
fails_once cat "$point/up/part/data"
fails_once touch "$point/up/marker"
fails_once sync "$point/up"
fails_once sync "$point"

echo "== pending reports, new to old and back"
lose "$new" down
switch "$old"
fails_once touch "$point/down/marker"
fails_once sync "$point/down"
fails_once touch "$point/up/part/marker"
switch "$new"
fails_once cat "$point/down/part/data"
fails_once touch "$point/down/part/marker"
fails_once sync "$point"
echo "passed"
