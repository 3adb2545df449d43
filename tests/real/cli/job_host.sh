#!/usr/bin/env bash
# Becomes a host that one reaches only by ssh: the first process of namespaces of its own, with its
# own /tmp, home and accounts. Started by `tests/real/cli/job.rs` with the name of the host and the
# directory of the test, which lies in /tmp and which all hosts share. It has the keys, `hosts` and
# `known_hosts`. The clone and the directory of the binaries follow, and stay visible even in /tmp.
set -eu
name=$1 test=$2 binaries=$4 own=$2/$1
hostname "$name"
# Mounts of other tests would live on here.
findmnt -rn -o TARGET,FSTYPE | while read -r mounted kind; do
    [[ $kind != fuse.* ]] || umount -l "$mounted" 2>/dev/null || true
done
# Jobs may keep state in any of these. If one were shared, other tests would report it as leftovers.
for base in /var/tmp /dev/shm /tmp; do
    mkdir -p "$own$base"
    mount -t tmpfs -o mode=1777 none "$own$base"
    for kept in "${@:3}" "$test"; do
        [[ $kept = "$base"/* ]] || continue
        mkdir -p "$own$kept"
        mount --rbind "$kept" "$own$kept"
    done
    mount --rbind "$own$base" "$base"
done
mount -t tmpfs -o mode=755,dev none /run

# Whether `dfs up` copies the binaries depends on their path, which must not vary with the clone's.
install -d -m 755 /run/bin
for program in dfs dfs-node dfs-mount; do
    touch "/run/bin/$program"
    mount --bind "$binaries/$program" "/run/bin/$program"
done

# An ordinary user, who may open /dev/fuse as on most machines.
{ cat /etc/passwd && echo 'ann:*:2001:2001::/tmp/ann:/bin/bash'; } >/run/passwd
{ cat /etc/group && echo 'ann:*:2001:'; } >/run/group
mknod -m 666 /run/fuse c 10 229
mount --bind /run/passwd /etc/passwd
mount --bind /run/group /etc/group
mount --bind /run/fuse /dev/fuse
mount --bind "$test/hosts" /etc/hosts
# Every command checksums the binaries on each host. For debug builds, SHA-256 takes a second.
mount --bind /usr/bin/cksum /usr/bin/sha256sum
mkdir /run/sshd
install -d -o ann -g ann -m 700 /tmp/ann /tmp/ann/.ssh
install -o ann -g ann -m 600 "$test/id_ed25519" "$test/known_hosts" /tmp/ann/.ssh
ls -d /tmp/* >/run/tmp-at-start

ip link set lo up
cat >/run/sshd_config <<END
HostKey $test/host_key
AuthorizedKeysFile $own/authorized_keys
StrictModes no
UsePAM no
PidFile none
# The default takes far more CPU time.
KexAlgorithms curve25519-sha256
END
exec /usr/sbin/sshd -D -e -f /run/sshd_config
