#!/usr/bin/env bash
# Installs the .deb in three containers that run systemd, reboots and powers them off in several
# orders, and checks that every synced file comes back. Machine 1 is the saver. Build the package
# first: examples/deploy/package/build. DFS_TREE names a Debian root to use instead of a fresh one.
# Needs root, /dev/fuse, cgroup2, and the packages debootstrap and systemd-container.
# Usage: tests/reboot_under_systemd.sh [PACKAGE.deb [SCENARIO...]]
set -euo pipefail
if [[ ! -v DFS_UNSHARED ]]; then DFS_UNSHARED=1 exec unshare --mount --net "$0" "$@"; fi
fail() { echo "FAILED: $*" >&2; exit 1; }
package=$(realpath "${1:-$(ls "$(dirname "$0")"/../target/package/*.deb)}")
scratch=$(mktemp -d "${TMPDIR:-/tmp}/dfs-XXXXXX")
tree=${DFS_TREE:-$scratch/tree} peers=10.0.0.1,10.0.0.2,10.0.0.3 files=0
mount_options=_netdev,nofail,secret=/etc/dfs/secret,wait=1h,x-systemd.mount-timeout=1h
cgroup=/sys/fs/cgroup$(sed -n 's/^0:://p' /proc/self/cgroup)/${scratch##*/}

end() {
    local code=$?
    cut_power 1 2 3
    find "$cgroup" -depth -type d -delete
    if ((code != 0)); then
        journalctl --no-pager --merge --file "$scratch/upper?/var/log/journal/*/*" -u "dfs-*" -n 60
    fi
    umount -q "$scratch"/root? || true
    rm -rf --one-file-system "$scratch"
}

# await SECONDS COMMAND...
await() {
    local deadline=$((SECONDS + $1))
    until "${@:2}" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || fail "after $1 s: ${*:2}"
        sleep 0.5
    done
}

init_of() { pgrep -P "$(cat "$scratch/pid$1" 2>/dev/null)" 2>/dev/null; }
is_off() { [[ ! -e $scratch/pid$1 ]]; }
# on MACHINE COMMAND...
on() { nsenter --target "$(init_of "$1")" --all --root -- env -iC / PATH=/sbin:/bin "${@:2}"; }

# Runs a machine until it is off. It then answers no packets, like a real one.
run_machine() {
    ip link set "machine$1" up
    (
        mkdir "$cgroup/$1" && echo $BASHPID >"$cgroup/$1/cgroup.procs"
        SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 exec systemd-nspawn --directory="$scratch/root$1" \
            --machine="machine$1" --register=no --keep-unit --link-journal=no --bind=/dev/fuse \
            --network-namespace-path="/run/netns/$1" --console=pipe --boot
    ) </dev/null >>"$scratch/console$1" 2>&1 &
    echo $! >"$scratch/pid$1"
    wait $! || true
    ip link set "machine$1" down
    find "$cgroup/$1" -depth -type d -delete
    rm "$scratch/pid$1"
}

boot() {
    local machine
    for machine; do run_machine "$machine" & done
    for machine; do await 60 on "$machine" systemctl is-active multi-user.target; done
}

cut_power() {
    local machine
    for machine; do ip link set "machine$machine" down; done
    for machine; do is_off "$machine" || kill -KILL "$(init_of "$machine")" || true; done
    for machine; do await 60 is_off "$machine"; done
}

# A machine that has been told to reboot stays off until `boot`.
tell() { local machine; for machine in "${@:2}"; do on "$machine" systemctl "$1"; done; }
await_off() { local machine; for machine; do await 200 is_off "$machine"; done; }

# Writes and syncs a file, and records its checksum once that has succeeded.
write() {
    local name=/mnt/dfs/$1-$((++files))
    head -c 300K /dev/urandom >"$scratch/data"
    await 60 on "$1" mountpoint /mnt/dfs
    on "$1" dd of="$name" bs=1M conv=fsync status=none <"$scratch/data"
    sha256sum <"$scratch/data" | sed "s|-|$name|" >>"$scratch/sums"
}

check() {
    local machine
    for machine in 1 2 3; do await 120 on $machine systemctl is-active dfs-node; done
    for machine in 1 2 3; do
        await 60 on $machine mountpoint /mnt/dfs
        on $machine sha256sum --check --quiet <"$scratch/sums" || fail "synced files are lost"
    done
}

set_up() {
    if [[ ! -e $tree ]]; then
        debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus,fuse3 trixie "$tree" \
            >"$scratch/log" || { tail "$scratch/log"; exit 1; }
    fi
    # systemd-nspawn must see only the unified hierarchy.
    mount --bind "$(findmnt -nf -t cgroup2 -o TARGET)" /sys/fs/cgroup
    mount -t tmpfs tmpfs /run
    ip link add switch up type bridge
    mkdir "$cgroup"
    trap end EXIT
    for machine in 1 2 3; do
        ip netns add $machine
        ip link add machine$machine master switch type veth peer name eth0 netns $machine
        ip -n $machine address add 10.0.0.$machine/24 dev eth0
        ip -n $machine link set eth0 up
        ip -n $machine link set lo up
        mkdir "$scratch"/{root,upper,work}$machine
        mount -t overlay overlay "$scratch/root$machine" \
            -o "lowerdir=$tree,upperdir=$scratch/upper$machine,workdir=$scratch/work$machine"
        systemd-id128 new >"$scratch/root$machine/etc/machine-id"
        cp "$package" "$scratch/root$machine/srv/dfs.deb"
    done
    boot 1 2 3
    for machine in 1 2 3; do
        local root=$scratch/root$machine
        on $machine dpkg --install /srv/dfs.deb >/dev/null
        [[ $machine != 1 ]] || on 1 dfs keygen /srv/secret >/dev/null
        on $machine install -o dfs -m 400 /dev/stdin /etc/dfs/secret <"$scratch/root1/srv/secret"
        printf '%s\n' "listen = 10.0.0.$machine" "peers = $peers" 'secret-file = /etc/dfs/secret' \
            'memory = 256MiB' >"$root/etc/dfs/node.conf"
        [[ $machine != 1 ]] || echo 'saves = /var/lib/dfs-node' >>"$root/etc/dfs/node.conf"
        echo "$peers /mnt/dfs dfs $mount_options 0 0" >>"$root/etc/fstab"
        on $machine systemctl daemon-reload
        on $machine systemctl start --no-block /mnt/dfs
        on $machine systemctl --quiet enable --now --no-block dfs-node
    done
}

# The scenarios. Each starts and ends with all machines running.

# The saver is told first, and the others write until they are told too.
all_at_once() {
    for machine in 1 2 3; do
        write "$machine"
        tell poweroff "$machine"
        sleep 2
    done
    await_off 1 2 3
    boot 1 2 3
}

one_at_a_time() {
    for machine in 1 2 3; do
        tell reboot "$machine"
        await_off "$machine"
        write $((machine % 3 + 1))
        boot "$machine"
        check
    done
}

saver_first_and_slow() {
    tell reboot 1
    await_off 1
    write 2
    tell reboot 2 3
    sleep 200 # Longer than a node without a leader delays its machine.
    boot 1
    await_off 2 3
    boot 2 3
}

saver_last_and_slow() {
    tell reboot 2 3
    await_off 2 3
    write 1
    tell reboot 1
    await_off 1
    boot 2 3
    cp "$scratch/sums" "$scratch/root2/srv/"
    on 2 systemd-run --quiet --wait -p RequiresMountsFor=/mnt/dfs sha256sum --check /srv/sums &
    local reader=$!
    sleep 100 # Longer than a mount waits by default.
    boot 1
    wait $reader || fail "an early reader did not wait for the files"
}

# Only saved files are safe here. A saver saves when it is restarted.
power_failure() {
    on 1 systemctl restart dfs-node
    cut_power 1 2 3
    boot 1 2 3
}

# The cluster cannot release a node that it cannot reach.
cut_off() {
    ip link set machine3 down
    tell poweroff 3
    await_off 3
    boot 3
}

# The services stay "activating" while the restore fails.
cut_off_while_starting() {
    tell reboot 1 2 3
    await_off 1 2 3
    chmod 0 "$scratch/root1/var/lib/dfs-node/saves"
    boot 1 2 3
    await 60 on 3 sh -c 'dfs status | grep RESTORE_FAILED'
    ip link set machine3 down
    tell poweroff 3
    await_off 3
    on 1 chmod 700 /var/lib/dfs-node/saves
    boot 3
}

set_up
shift || true
(($#)) || set -- all_at_once one_at_a_time saver_first_and_slow saver_last_and_slow power_failure \
    cut_off cut_off_while_starting
for scenario in "$@"; do
    echo "== $scenario"
    for machine in 1 2 3; do write $machine; done
    "$scenario"
    check
done
echo "all is well"
