#!/usr/bin/env bash
# A rolling upgrade from the last release to this one. Nodes are replaced one by one while
# programs work on an old and a new mount: one appends and syncs, one has a database open, one
# builds. Half way, the new nodes are taken back once. In the end the old mount is replaced, too.
# Nothing may fail, and every file and fork is read under each leader. A save of the old release
# must restore. Two nodes save throughout, and the old ones run the new `dfs`.
# Another cluster then loses power half way, once with a new founder and once with an old one.
# Needs /dev/fuse, a C compiler, make, and python3 with sqlite3.
# DFS_UPGRADE_NODES=12 takes so many nodes, not three. All but eight then give up the tree.
# Usage: tests/rolling_upgrade.sh [OLD [NEW_PROGRAMS]]
# OLD is a commit or a directory of programs, by default the last release.
set -euo pipefail
root=$(realpath "$(dirname "$0")/..")
fail() { echo "FAILED: $*" >&2; exit 1; }

old=${1:-$(awk 'END { print $3 }' "$root/tests/releases.txt")}
[[ -d $old ]] || old=$("$root/tests/build_release.sh" "$old")
new=${2:-$root/target/debug}
[[ -n ${2:-} ]] || cargo build --workspace --bins --manifest-path "$root/Cargo.toml"

old=$(realpath "$old") new=$(realpath "$new")

work=$(mktemp -d) jobs=() forks=0
declare -A node=()
address() { echo "unix:$work/$1.sock"; }
read -ra names < <(echo {a..z} | cut -d' ' -f"1-${DFS_UPGRADE_NODES:-3}")
others() { for name in "${names[@]}"; do [[ $name = "$1" ]] || address "$name"; done | paste -sd,; }
nodes=$(others none)

# A node runs the `dfs` beside it, which a package upgrade replaces before the node restarts.
mkdir "$work/installed"
cp "$old/dfs-node" "$work/installed"
ln -s "$old/dfs" "$work/installed/dfs"
savers="a b"

end() {
    touch "$work/end"
    for mount in old new; do fusermount3 -u -z "$work/$mount" 2>/dev/null || true; done
    kill "${jobs[@]}" "${node[@]}" 2>/dev/null || true
    wait || true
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

# launch NAME PROGRAMS OPTIONS...: starts a node.
launch() {
    local name=$1 programs=$2 log
    log=$work/$name.log
    shift 2
    : >"$log"
    [[ $programs != "$old" ]] || programs=$work/installed
    if [[ " $savers " = *" $name "* ]]; then
        set -- "$@" --saves "$work/saves-$name" --save-every 5s
    fi
    "$programs/dfs-node" --listen "$(address "$name")" --memory 256MiB "$@" >"$log" 2>&1 &
    node[$name]=$!
}

# start NAME PROGRAMS OPTIONS...: starts a node, and waits until it serves.
start() {
    local name=$1 log=$work/$1.log end=$((SECONDS + 120))
    launch "$@"
    until grep -q '^ready' "$log"; do
        ((SECONDS < end)) || fail "node $name is not ready: $(tail -3 "$log")"
        kill -0 "${node[$name]}" 2>/dev/null || { cat "$log"; fail "node $name has ended"; }
        sleep 0.1
    done
}

# restart NAME PROGRAMS: ends a node as an operator would, and starts another release there.
restart() {
    local name=$1
    within "$new/dfs" --nodes "$nodes" can-stop "$(address "$name")" 2>>"$work/can-stop.log"
    kill "${node[$name]}"
    wait "${node[$name]}" || fail "node $name ended with an error: $(tail -3 "$work/$name.log")"
    start "$name" "$2" --join "$(others "$name")"
    echo "   $name is replaced, $(leader) leads"
}

replace() { restart "$@"; check; }

# cut_power NAME...: kills all nodes, and starts them again, the named ones with the new release.
cut_power() {
    local name programs
    { kill -KILL "${node[@]}" && wait "${node[@]}"; } 2>/dev/null || true
    for name in "${names[@]}"; do
        if [[ " $* " = *" $name "* ]]; then programs=$new; else programs=$old; fi
        launch "$name" "$programs" --peers "$nodes"
    done
    within "$new/dfs" --nodes "$nodes" ls / >/dev/null
}

status() { "$new/dfs" --nodes "$nodes" --json status; }
level() { status | python3 -c 'import json, sys; print(json.load(sys.stdin)["level"])'; }
leader() {
    status | python3 -c 'import json, sys
nodes = json.load(sys.stdin)["nodes"]
print(next((node["address"][-6] for node in nodes if node["leader"]), "nobody"))'
}

last_save() { status | sed -n 's/.*"last_save":"\([^"]*\)".*/\1/p'; }
is_saved() { [[ $(status) = *'"unsaved_changes":false'* ]]; }
is_saved_after() { [[ $(last_save) > $1 ]]; }
await_save() { within is_saved_after "$(last_save)"; }

read_from_nodes() {
    rm -rf "$work/copy"
    "$new/dfs" --nodes "$nodes" get -r "$1" "$work/copy" >/dev/null
    (cd "$work/copy" && sha256sum --quiet --check "$work/sums") || fail "$1 differs on the nodes"
}

# All files are whole on both mounts, and every job still works.
check() {
    for mount in "$work"/old "$work"/new; do
        (cd "$mount/tree" && sha256sum --quiet --check "$work/sums") || fail "files differ: $mount"
    done
    # The mounts may answer from their caches.
    read_from_nodes /tree
    # This copy shares `src` with the first one, which older nodes may have made.
    find "$work/new/tree/node" -type f -exec touch {} +
    "$new/dfs" --nodes "$nodes" fork /tree "/fork-$((++forks))"
    read_from_nodes /fork-1
    read_from_nodes "/fork-$forks"
    await_save
    for job in "${jobs[@]}"; do
        kill -0 "$job" 2>/dev/null || { cat "$work"/*.err; fail "a program has ended"; }
    done
}

echo "== ${#names[@]} old nodes, an old mount and a new one"
start a "$old" --bootstrap
for name in "${names[@]:1}"; do start "$name" "$old" --join "$(address a)"; done
mkdir "$work/old" "$work/new"
"$old/dfs-mount" --nodes "$nodes" "$work/old"
"$new/dfs-mount" --nodes "$nodes" "$work/new"
mkdir "$work/old/tree" "$work/old/build"
cp -r "$root/src" "$root/node" "$root/README.md" "$work/old/tree"
head -c 30000000 /dev/urandom >"$work/old/tree/large"
(cd "$work/old/tree" && find . -type f -print0 | xargs -0 sha256sum) >"$work/sums"
old_level=$(level)
"$old/dfs" --nodes "$nodes" save "$work/saves" >/dev/null

echo "== programs at work"
python3 - "$work/old/lines" "$work/end" 2>"$work/lines.err" <<'PYTHON' &
# Appends and syncs. What was synced must be there, whoever leads.
import os, sys
with open(sys.argv[1], "a+") as file:
    count = 0
    while not os.path.exists(sys.argv[2]):
        print(count, file=file, flush=True)
        os.fsync(file.fileno())
        count += 1
        if count % 100 == 0:
            file.seek(0)
            assert [int(line) for line in file] == list(range(count)), count
PYTHON
jobs+=($!)
python3 - "$work/new/database" "$work/end" 2>"$work/database.err" <<'PYTHON' &
import os, sqlite3, sys
database = sqlite3.connect(sys.argv[1], timeout=60)
database.execute("create table numbers (number integer)")
count = 0
while not os.path.exists(sys.argv[2]):
    with database:
        database.execute("insert into numbers values (?)", (count,))
    count += 1
    assert database.execute("select count(*) from numbers").fetchone() == (count,)
PYTHON
jobs+=($!)
(
    cd "$work/old/build"
    for number in $(seq 20); do
        echo "int f$number(void) { return $number; }" >"f$number.c"
    done
    echo 'int main(void) { return 0; }' >main.c
    printf 'all: $(patsubst %%.c,%%.o,$(wildcard *.c))\n\tcc -o all $^\n' >Makefile
    while [[ ! -e $work/end ]]; do make -s all && ./all && rm ./*.o all || exit 1; done
) 2>"$work/build.err" &
jobs+=($!)

check

echo "== the package is upgraded under the old nodes"
ln -sf "$new/dfs" "$work/installed/dfs"
await_save # This one may have begun earlier.
await_save

echo "== half of the upgrade, and back"
replace b "$new"
replace "$(leader)" "$new"
for name in "${names[@]}"; do
    if [[ $(readlink "/proc/${node[$name]}/exe") = "$new"/* ]]; then replace "$name" "$old"; fi
done

echo "== the whole upgrade"
for name in "${names[@]:1}" a; do replace "$name" "$new"; done
newest=$(sed -n 's/.*const OWN: Level = Level(\(.*\));/\1/p' "$root/src/proto/level.rs")
is_raised() { [[ $(level) = "$newest" ]]; }
within is_raised
trees() { status | python3 -c 'import json, sys
print(sum(node["state"] == "live" and node["tree"] for node in json.load(sys.stdin)["nodes"]))'; }
has_few_trees() { (($(trees) <= 8)); }
within has_few_trees
echo "   the cluster has level $(level), and $(trees) nodes keep the tree"
check

echo "== the leader is replaced, three times"
for _ in 1 2 3; do replace "$(leader)" "$new"; done

echo "== the old mount is replaced"
touch "$work/end"
for job in "${jobs[@]}"; do wait "$job" || { cat "$work"/*.err; fail "a program failed"; }; done
jobs=()
"$old/dfs" umount "$work/old"
"$new/dfs-mount" --nodes "$nodes" "$work/old"
check
echo "   $(wc -l <"$work/old/lines") lines synced, $(python3 -c 'import sqlite3, sys
print(*sqlite3.connect(sys.argv[1]).execute("select count(*) from numbers").fetchone())' \
    "$work/old/database") transactions"

echo "== the cluster stops, and comes back from the disk of each saver"
lines=$(wc -l <"$work/old/lines")
for mount in old new; do "$new/dfs" umount "$work/$mount"; done
for name in $savers; do
    "$new/dfs" --nodes "$nodes" shutdown
    wait "${node[@]}"
    node=()
    start "$name" "$new" --bootstrap
    within "$new/dfs" --nodes "$nodes" ls / >/dev/null
    read_from_nodes /tree
    (($("$new/dfs" --nodes "$nodes" cat /lines | wc -l) == lines)) || fail "lines are missing"
done

echo "== the power fails half way through an upgrade"
# The first node founds each cluster. The disks of the savers have diverged, so keep one.
savers=b
cut_power
for upgraded in a b; do
    restart "$upgraded" "$new"
    echo "$upgraded" | "$new/dfs" --nodes "$nodes" put - /upgraded
    within is_saved
    cut_power "$upgraded"
    [[ $("$new/dfs" --nodes "$nodes" cat /upgraded) = "$upgraded" ]] || fail "an old save"
    [[ $(level) = "$old_level" ]] || fail "the restored cluster has level $(level)"
    read_from_nodes /tree
done

# In a new cluster, because the upgraded one still has the chunks.
echo "== the old release's save is restored"
start restored "$new" --bootstrap
nodes=$(address restored)
"$new/dfs" --nodes "$nodes" restore "$work/saves" >/dev/null
read_from_nodes /tree
echo "passed"
