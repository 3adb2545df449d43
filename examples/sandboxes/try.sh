#!/usr/bin/env bash
# try.sh DIR COMMAND...: runs a command in a fork of DIR, a directory in a dfs mount, and shows what
# it has changed. Build tools record absolute paths, so the command sees the fork at DIR's path, and
# DIR stays as it is. If the command succeeds, the fork stays, too, and its path is the last line of
# the output. Otherwise it is removed.
#
#     COPIES=4 try.sh /mnt/dfs/project ./solve    # four at a time, each with its number in $TRY
#     KEEP=0 try.sh /mnt/dfs/project make test    # removes the fork in any case, as for a CI job
#
# Exits with the command's status, or with 125 if the sandbox itself has failed.
set -euo pipefail

fail() {
    printf 'try.sh: %s\n' "$1" >&2
    exit 125
}

# Prints a column of findmnt for the topmost mount that contains a path, without a trailing slash.
mount_of() {
    local value
    value=$(findmnt -nro "$2" --target "$1" | tail -n 1)
    printf %b "${value%/}"
}

# run_bound FORK PATH... -- COMMAND...: binds FORK over each PATH, and runs the command in the first
# one. The caller must be in a mount namespace of its own.
# shellcheck disable=SC2317 # It is called through `declare -f`.
run_bound() {
    local paths=() path status=0
    cd "$1" || fail "cannot enter $1"
    shift
    while [[ $1 != -- ]]; do
        paths+=("$1")
        # A user namespace can bind a directory only together with the mounts below it.
        mount --no-mtab --no-canonicalize --rbind . "$1" || fail "cannot mount over $1"
        [[ $1 -ef . ]] || fail "a mount over $1 has no effect"
        shift
    done
    shift

    set -- "$BASH" -c '"$@"' try.sh "$@"
    # An ordinary user has had capabilities only in order to mount.
    if ((EUID != 0)); then set -- setpriv --inh-caps=-all --ambient-caps=-all "$@"; fi
    (
        cd "${paths[0]}" || fail "cannot enter ${paths[0]}"
        exec "$@"
    ) || status=$?

    # Linux detaches a mount if its path is renamed elsewhere, or a lookup fails during an outage.
    for path in "${paths[@]}"; do
        [[ $path -ef . ]] ||
            fail "the fork is no longer mounted at $path, so the command may have used the original"
    done
    return "$status"
}

# sandbox FORK COMMAND...
sandbox() {
    # Slave mounts keep the binds private, and still follow the host's mounts and unmounts.
    local options=(--mount --propagation slave)
    # Root gets no user namespace, in which it would lose its privileges over other users' files.
    if ((EUID != 0)); then options+=(--map-current-user --keep-caps); fi
    unshare "${options[@]}" "$BASH" -c "$(declare -f fail run_bound); run_bound \"\$@\"" try.sh \
        "$1" "${paths[@]}" -- "${@:2}"
}

[[ -d ${1-} ]] || fail "usage: try.sh DIR COMMAND..., where DIR is a directory in a dfs mount"
[[ ${COPIES:-1} =~ ^0*[1-9][0-9]*$ ]] || fail "COPIES must be a positive number"
[[ ${KEEP:-1} == [01] ]] || fail "KEEP must be 0 or 1"
for tool in dfs findmnt mount unshare; do
    command -v "$tool" >/dev/null || fail "$tool is not installed"
done

dir=$(realpath -- "$1")
shift
id=$(mktemp -u XXXXXXXX)
base=.snap/try-$id # All copies are forks of this snapshot.

mount_point=$(mount_of "$dir" TARGET)
device=$(mount_of "$dir" MAJ:MIN)
in_cluster=$(mount_of "$dir" FSROOT)${dir#"$mount_point"}

# The workspace may have been built through a bind mount, so the fork must cover every path to DIR.
paths=("$dir")
# The forks go next to DIR. If DIR is a mount point, that takes another mount of the same file
# system that shows its parent. Without one, they can only go inside DIR.
prefix=$dir
if [[ $dir == "$mount_point" ]]; then prefix=$dir/all; fi
while read -r other root target; do
    printf -v root %b "${root%/}"
    printf -v target %b "${target%/}"
    path=$target${in_cluster#"$root"}
    [[ $other == "$device" && $in_cluster/ == "$root"/* && $path -ef $dir ]] || continue

    if [[ $path/ != "$dir"/* ]]; then paths+=("$path"); fi
    if [[ $dir == "$mount_point" && $in_cluster != "$root" && -w $path ]]; then prefix=$path; fi
done < <(findmnt -nro MAJ:MIN,FSROOT,TARGET)

# Rehearse with DIR as its own fork, so that a refusal leaves nothing behind.
if ! reason=$(sandbox "$dir" true 2>&1 </dev/null); then
    needs="An ordinary user needs user namespaces, which AppArmor restricts from Ubuntu 24.04 on."
    if ((EUID == 0)); then needs="Root needs CAP_SYS_ADMIN, and a container must allow mounts."; fi
    fail "cannot bind a fork over $dir:"$'\n'"$reason"$'\n'"$needs"
fi

dfs snapshot "$dir" "${base#.snap/}" || fail "cannot take a snapshot of $dir"
# A failed cleanup reports itself, and must not replace the exit status.
trap 'dfs rm -r "$dir/$base" || true' EXIT

try() {
    local number=$1 here=$prefix.try-$id-$1 status=0
    shift
    dfs fork "$dir/$base" "$here" || fail "cannot fork $dir"
    # Attempts that are kept inside DIR would otherwise double it with every run.
    if [[ $prefix == "$dir/all" ]]; then
        dfs rm -rf "$here"/all.try-????????-* || fail "cannot remove earlier attempts from $here"
    fi

    TRY=$number sandbox "$here" "$@" || status=$?
    diff -qr --no-dereference --exclude="all.try-????????-*" "$dir/$base" "$here" || true
    if [[ $status == 0 && ${KEEP:-1} == 1 ]]; then
        echo "$here"
    else
        dfs rm -r "$here" || true
    fi
    return "$status"
}

# Terminates a process and its descendants.
# shellcheck disable=SC2317 # It is called from a trap.
terminate() {
    local child children
    children=$(grep -ls "^PPid:[[:space:]]*$1\$" /proc/[0-9]*/status | cut -d/ -f3) || true
    kill "$1" 2>/dev/null || true
    for child in $children; do terminate "$child"; done
}

# Ends all attempts, removes their forks, and exits with the status $1.
# shellcheck disable=SC2317
cancel() {
    local one
    trap '' HUP INT TERM
    for one in $(jobs -pr); do terminate "$one"; done
    wait
    dfs rm -rf "$prefix.try-$id"-* || true
    exit "$1"
}
trap 'cancel 129' HUP
trap 'cancel 130' INT
trap 'cancel 143' TERM

tries=()
for number in $(seq "${COPIES:-1}"); do
    try "$number" "$@" &
    tries+=($!)
done
status=0
for one in "${tries[@]}"; do
    # A command's failure must not hide that of another copy's sandbox.
    wait "$one" || status=$((status == 125 ? 125 : $?))
done
exit "$status"
