#!/usr/bin/env bash
# try.sh DIR COMMAND...: runs a command in a copy of DIR, a directory in a dfs mount, and shows what
# it has changed. DIR stays as it is. If the command succeeds, the copy stays, too, and its path is
# the last line of the output. Otherwise it is removed.
#
#     COPIES=4 try.sh /mnt/dfs/project ./solve    # four at a time, each with its number in $TRY
set -euo pipefail

dir=$(realpath "$1")
shift
id=$(mktemp -u XXXXXXXX)
base=.snap/try-$id                    # All copies are forks of this snapshot.

# Prints a column of findmnt for the topmost mount that contains a path, without a trailing slash.
mount_of() {
    local value
    value=$(findmnt -nro "$2" --target "$1" | tail -n 1)
    printf %b "${value%/}"
}

# The copies go next to DIR. If DIR is a mount point, that takes another mount of the same file
# system that shows its parent. Without one, they can only go inside DIR.
in_cluster=$(mount_of "$dir" FSROOT)
prefix=$dir
if [[ $dir == "$(mount_of "$dir" TARGET)" ]]; then
    prefix=$dir/all
    device=$(mount_of "$dir" MAJ:MIN)
    while read -r other root target; do
        printf -v root %b "${root%/}"
        printf -v target %b "${target%/}"
        path=$target${in_cluster#"$root"}
        if [[ $other == "$device" && $in_cluster == "$root"/* && $path -ef $dir && -w $path ]]; then
            prefix=$path
        fi
    done < <(findmnt -nro MAJ:MIN,FSROOT,TARGET)
fi

dfs snapshot "$dir" "${base#.snap/}"
trap 'dfs rm -r "$dir/$base"' EXIT

try() {
    local here=$prefix.try-$id-$1 status=0
    shift
    dfs fork "$dir/$base" "$here"
    # Attempts that are kept inside DIR would otherwise double it with every run.
    if [[ $prefix == "$dir/all" ]]; then
        dfs rm -rf "$here"/all.try-????????-*
    fi
    (cd "$here" && TRY=${here##*-} "$@") || status=$?
    diff -qr --no-dereference --exclude="all.try-????????-*" "$dir/$base" "$here" || true
    if [[ $status == 0 ]]; then
        echo "$here"
    else
        dfs rm -r "$here"
    fi
    return "$status"
}

tries=()
for number in $(seq "${COPIES:-1}"); do
    try "$number" "$@" &
    tries+=($!)
done
status=0
for one in "${tries[@]}"; do
    wait "$one" || status=$?
done
exit "$status"
