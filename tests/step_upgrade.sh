#!/usr/bin/env bash
# Upgrades a running cluster of an unsupported release as the manual says: to the last release, and
# then to this one. A program appends and syncs meanwhile, and all files must stay whole. Until the
# first step is complete, this release must refuse, and name what is too old.
# Needs /dev/fuse, fusermount3 and python3.
# Usage: tests/step_upgrade.sh OLD [NEW_PROGRAMS]
# OLD is a commit or a directory of programs.
set -euo pipefail
root=$(realpath "$(dirname "$0")/..")
fail() { echo "FAILED: $*" >&2; exit 1; }

old=${1:?usage: step_upgrade.sh OLD [NEW_PROGRAMS]}
[[ -d $old ]] || old=$("$root/tests/build_release.sh" "$old")
read -r last_version last_level last < <(tail -n 1 "$root/tests/releases.txt")
last=$("$root/tests/build_release.sh" "$last")
new=${2:-$root/target/debug}
[[ -n ${2:-} ]] || cargo build --bins --manifest-path "$root/Cargo.toml"
old=$(realpath "$old") new=$(realpath "$new")

work=$(mktemp -d) point=$work/mount writer=
declare -A node=()
address() { echo "unix:$work/$1.sock"; }
DFS_NODES=$(address a),$(address b),$(address c)
export DFS_NODES

end() {
    touch "$work/pause"
    fusermount3 -u -z "$point" 2>/dev/null || true
    kill -KILL ${writer:+"$writer"} "${node[@]}" 2>/dev/null || true
    wait 2>/dev/null || true
    rm -rf --one-file-system "$work"
}
trap end EXIT

# within COMMAND...: repeats it until it succeeds, for at most two minutes.
within() {
    local end=$((SECONDS + 120))
    until "$@"; do
        ((SECONDS < end)) || fail "this never came: $*"
        sleep 0.2
    done
}

# launch NAME PROGRAMS OPTION...
launch() {
    "$2/dfs-node" --listen "$(address "$1")" --memory 256MiB "${@:3}" &>"$work/$1.log" &
    node[$1]=$!
}

start() {
    : >"$work/$1.log"
    launch "$@"
    within grep -q '^ready' "$work/$1.log"
}

# upgrade_nodes PROGRAMS NAME...
upgrade_nodes() {
    local name
    for name in "${@:2}"; do
        within "$1/dfs" can-stop "$(address "$name")" &>>"$work/can-stop.log"
        kill "${node[$name]}"
        wait "${node[$name]}" || fail "node $name ended with an error: $(tail -3 "$work/$name.log")"
        start "$name" "$1" --join "$DFS_NODES"
    done
}

has_level() {
    "$last/dfs" --json status |
        python3 -c 'import json, sys; exit(json.load(sys.stdin)["level"] != int(sys.argv[1]))' "$1"
}

start_writer() {
    rm -f "$work/pause"
    python3 - "$point/lines" "$work/pause" <<'PYTHON' &
import os, sys, time
with open(sys.argv[1], "a+") as file:
    file.seek(0)
    count = len(file.readlines())
    while not os.path.exists(sys.argv[2]):
        print(count, file=file, flush=True)
        os.fsync(file.fileno())
        count += 1
        time.sleep(0.01)
    file.seek(0)
    assert [int(line) for line in file] == list(range(count)), count
PYTHON
    writer=$!
}

stop_writer() {
    touch "$work/pause"
    wait "$writer" || fail "the writer has failed"
    writer=
}

check_files() {
    rm -rf "$work/copy"
    "$1/dfs" get -r /tree "$work/copy" >/dev/null
    diff -r "$work/tree" "$work/copy" || fail "the files on the nodes differ"
    diff -r "$work/tree" "$point/tree" || fail "the files on the mount differ"
}

# refuses CAUSE COMMAND...
refuses() {
    local output
    ! output=$(timeout 60 "${@:2}" 2>&1) || fail "${*:2} has succeeded"
    [[ $output == *$1*"$last_version first"* ]] || fail "${*:2} has said: $output"
    echo "   ${output##*$'\n'}"
}

# A node of this release must not become a member.
stays_out() {
    : >"$work/d.log"
    launch d "$new" --join "$DFS_NODES"
    within grep -q "$last_version first" "$work/d.log"
    { kill -KILL "${node[d]}" && wait "${node[d]}"; } 2>/dev/null || true
    unset 'node[d]'
    [[ $("$last/dfs" status) != *"$(address d)"* ]] || fail "a new node has joined"
}

preinst=(sh "$root/examples/deploy/package/preinst" upgrade)

echo "== an old cluster"
start a "$old" --bootstrap
for name in b c; do start "$name" "$old" --join "$(address a)"; done
mkdir "$point" "$work/tree" "$work/other"
"$old/dfs-mount" "$point"
cp -r "$root/src/proto" "$work/tree"
head -c 20000000 /dev/urandom >"$work/tree/large"
cp -r "$work/tree" "$point"
start_writer

echo "== this release refuses the cluster"
refuses "protocol level" "$new/dfs" can-stop "$(address b)"
refuses "protocol level" "$new/dfs-mount" "$work/other"
refuses "the cluster has" env "PATH=$old:$PATH" "${preinst[@]}"
stays_out

echo "== the nodes step to $last_version"
upgrade_nodes "$last" b a
refuses "protocol level" "$new/dfs" --nodes "$(address a)" can-stop "$(address c)"
stays_out
upgrade_nodes "$last" c
within has_level "$last_level"
check_files "$last"

echo "== this release refuses the mount"
refuses "protocol level" "$new/dfs" can-stop "$(address b)"
refuses "one of these clients" env "PATH=$last:$PATH" "${preinst[@]}"

echo "== the mount steps to $last_version"
if [[ $("$old/dfs-mount" --help) == *--replace* ]]; then
    "$last/dfs-mount" --replace "$point"
else
    stop_writer
    "$old/dfs" umount "$point"
    "$last/dfs-mount" "$point"
    start_writer
fi
within env "PATH=$last:$PATH" "${preinst[@]}" 2>/dev/null

echo "== all step to this release"
upgrade_nodes "$new" b c a
"$new/dfs-mount" --replace "$point"
within has_level $((last_level + 1))
stop_writer
check_files "$new"
"$new/dfs" fsck >/dev/null
echo "passed, with $(wc -l <"$point/lines") lines synced"
