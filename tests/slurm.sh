#!/usr/bin/env bash
# Runs examples/job/slurm.sh word for word in a real Slurm with four nodes: to its end, cancelled,
# and out of time. Each time nothing may be left on any node.
# A node is a set of namespaces with its own network, processes, mounts, /tmp, sshd and slurmd, in a
# fresh Debian. Needs root, /dev/fuse and the package debootstrap.
# Usage: tests/slurm.sh [DIRECTORY]     with the three programs; default: target/debug
set -euo pipefail
if [[ -z ${DFS_INSIDE:-} && -z ${DFS_TREE:-} ]]; then
    # Needs the network of this machine, which is then left.
    DFS_TREE=$(mktemp -d "${TMPDIR:-/tmp}/dfs-slurm-XXXXXX")
    trap 'rm -rf --one-file-system "$DFS_TREE"' EXIT
    chmod 755 "$DFS_TREE" # The setup of munge runs as an unprivileged user.
    echo "== a fresh Debian"
    names=fuse3,iproute2,procps,slurmctld,slurmd,slurm-client,munge,openssh-server
    debootstrap --variant=minbase --include=$names bookworm "$DFS_TREE" >"$DFS_TREE.log" ||
        { tail "$DFS_TREE.log"; exit 1; }
    rm "$DFS_TREE.log"
    DFS_TREE=$DFS_TREE "$0" "$@"
    exit
fi
if [[ -z ${DFS_INSIDE:-} ]]; then
    # All ends with this script.
    DFS_INSIDE=1 exec unshare --mount --net --pid --fork --kill-child --mount-proc "$0" "$@"
fi
fail() { echo "FAILED: $*" >&2; exit 1; }
root=$(realpath "$(dirname "$0")/..")
programs=$(realpath "${1:-$root/target/debug}")
tree=$DFS_TREE nodes=(n1 n2 n3 n4) pids=()
scratch=$(mktemp -d)
mount -t tmpfs none "$scratch"
install "$programs"/{dfs,dfs-node,dfs-mount} "$tree/usr/bin/"
ln -sf /proc/self/mounts "$tree/etc/mtab" # For fusermount3. Normally systemd creates it.

# on NODE COMMAND...: runs it there as the ordinary user ann, in her working directory.
on() {
    local node=${1#n}; shift
    nsenter --target "${pids[node - 1]}" --mount --uts --net --pid --root -- \
        runuser -u ann -- env --chdir=/srv/ann HOME=/srv/ann PATH=/usr/bin:/bin "$@"
}

home=$scratch/srv/ann
mkdir -p "$home"/{.ssh,input}
chroot "$tree" sh -c 'getent passwd ann >/dev/null ||
        useradd --home-dir /srv/ann --shell /bin/bash ann
    ssh-keygen -A
    chown -R munge: /etc/munge /var/lib/munge /var/log/munge
    touch /var/log/slurm.log; chown slurm /var/log/slurm.log' >/dev/null
ssh-keygen -q -t ed25519 -N '' -f "$home/.ssh/id_ed25519"
cp "$home"/.ssh/{id_ed25519.pub,authorized_keys}
echo "n* $(cat "$tree/etc/ssh/ssh_host_ed25519_key.pub")" >"$home/.ssh/known_hosts"
{ echo 127.0.0.1 localhost; for i in 1 2 3 4; do echo "10.0.0.$i n$i"; done; } >"$tree/etc/hosts"
cat >"$tree/etc/slurm/slurm.conf" <<END
ClusterName=test
SlurmctldHost=n1
SlurmUser=slurm
StateSaveLocation=/run/slurmctld
SlurmdSpoolDir=/run/slurmd
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
ReturnToService=2
SlurmdParameters=config_overrides
SlurmctldLogFile=/var/log/slurm.log
SlurmdLogFile=/var/log/slurm.log
OverTimeLimit=0
NodeName=n[1-4] CPUs=1 RealMemory=1000 State=UNKNOWN
PartitionName=all Nodes=ALL Default=YES State=UP
END
echo CgroupPlugin=cgroup/v1 >"$tree/etc/slurm/cgroup.conf" # It uses none.
cp "$root/examples/job/slurm.sh" "$home/"
cat >"$home/task" <<'END'
#!/bin/bash
mkdir -p "$1/output" && ls -d "$1/input" >"$1/output/$(hostname)"
if [[ -e wait ]]; then touch "began-$(hostname)"; sleep 1000; fi
END
chmod 755 "$home/task"
chroot "$tree" id -u ann | xargs -I ID chown -R ID "$home"

echo "== four nodes"
ip link add name switch type bridge
ip link set switch up
for node in "${nodes[@]}"; do
    own=$scratch/$node
    mkdir -p "$own"/{upper,work,top}
    unshare --mount --uts --net --pid --fork --kill-child bash -euc '
        hostname "$1"
        mount -t overlay -o "lowerdir=$2,upperdir=$3/upper,workdir=$3/work" none "$3/top"
        cd "$3/top"
        mount -t proc none proc
        mount -t sysfs none sys
        mount -t tmpfs -o mode=755,dev none dev
        for device in null zero full random urandom tty; do
            touch "dev/$device" && mount --bind "/dev/$device" "dev/$device"
        done
        mknod -m 666 dev/fuse c 10 229
        mkdir dev/shm dev/pts && mount -t tmpfs -o mode=1777 none dev/shm
        mount -t devpts -o newinstance,ptmxmode=666 none dev/pts && ln -s pts/ptmx dev/ptmx
        mount -t tmpfs -o mode=1777 none tmp
        mount -t tmpfs -o mode=755 none run
        mount --bind "$4" srv
        mkdir run/{sshd,munge,slurmd,slurmctld}
        exec chroot . bash -c "
            chown munge: /run/munge; chown slurm: /run/slurmctld
            ip link set lo up
            until ip link set eth0 up 2>/dev/null; do sleep 0.1; done
            runuser -u munge munged
            /usr/sbin/sshd
            [[ $1 != n1 ]] || slurmctld
            slurmd
            while :; do sleep 1000; done # Also collects processes whose parents have ended.
        "' node "$node" "$tree" "$own" "$scratch/srv" >"$own/log" 2>&1 &
    outer=$!
    until pid=$(pgrep -P "$outer"); do sleep 0.1; done
    pids+=("$pid")
    until ip link add "$node" type veth peer name eth0 netns "$pid" 2>/dev/null; do sleep 0.1; done
    nsenter --target "$pid" --net ip address add "10.0.0.${node#n}/24" dev eth0
    ip link set "$node" master switch up
done
SECONDS=0
until on n1 sinfo --noheader --states=idle --format=%D 2>/dev/null | grep -qx 4; do
    ((SECONDS < 60)) || { cat "$scratch"/n1/upper/var/log/slurm.log; fail "Slurm does not start"; }
    sleep 0.2
done

# Files, mounts and processes of a job that are left on any node.
assert_nothing_left() {
    local node left
    for node in "${nodes[@]}"; do
        left=$(on "$node" bash -c 'ls -d /tmp/* /dev/shm/* /var/tmp/* 2>/dev/null
            grep fuse.dfs /proc/mounts; ps -eo comm= | grep ^dfs' || true)
        [[ -z $left ]] || fail "left on $node: $left"
    done
}
submit() { on n1 sbatch --parsable --output=out "$@" slurm.sh; }
state() { on n1 scontrol show job "$1" | grep -o 'JobState=[A-Z]*'; }

echo "== to its end"
on n1 sbatch --wait --output=out slurm.sh || { on n1 cat out; fail "the job"; }
[[ $(on n1 ls output | xargs) == "n1 n2 n3 n4" ]] || fail "results are missing"
assert_nothing_left

on n1 touch wait
for end in cancelled "out of time"; do
    echo "== $end"
    on n1 sh -c 'rm -rf began-*'
    # The job is signaled a minute before its time limit, and its tasks must be running by then.
    if [[ $end == cancelled ]]; then job=$(submit); else job=$(submit --time=2); fi
    until [[ $(on n1 sh -c 'ls began-* 2>/dev/null | wc -l') == 4 ]]; do sleep 0.2; done
    [[ $end != cancelled ]] || on n1 scancel "$job"
    until [[ $(state "$job") != *RUNNING && $(state "$job") != *COMPLETING ]]; do sleep 0.5; done
    assert_nothing_left
    on n1 grep -q "and cleaned up" out || { on n1 cat out; fail "dfs down"; }
done
echo "all is well"
