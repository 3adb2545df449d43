#!/usr/bin/env bash
# Installs the .deb in a fresh Debian that runs systemd: install, start, look names up, mount,
# upgrade, remove, and nothing is left. Build the package first: examples/deploy/package/build.
# The Debian is another release than that of this machine, whose C library is in the programs;
# DFS_SUITE chooses one. Needs root, /dev/fuse, and the packages debootstrap and systemd-container.
# Usage: tests/packages.sh [PACKAGE.deb]
set -euo pipefail
fail() { echo "FAILED: $*" >&2; exit 1; }
root=$(realpath "$(dirname "$0")/..")
package=$(realpath "${1:-$(ls "$root"/target/package/*.deb)}")
scratch=$(mktemp -d "${TMPDIR:-/tmp}/dfs-XXXXXX")
tree=$scratch/tree container=

end() {
    if [[ -n $container ]]; then kill "$container" 2>/dev/null && wait "$container" || true; fi
    rm -rf --one-file-system "$scratch"
}
trap end EXIT

# inside COMMAND...: runs it in the container.
inside() {
    nsenter --target "$(pgrep -P "$container")" --mount --pid --uts --ipc --net --cgroup --root \
        -- env --chdir=/ PATH=/usr/sbin:/usr/bin "$@"
}

suite=trixie
if grep -q trixie /etc/os-release; then suite=bookworm; fi
suite=${DFS_SUITE:-$suite}
echo "== a fresh Debian: $suite"
names=libnss-myhostname,libnss-systemd # More sources of names than a static program can use.
debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus,fuse3,procps,needrestart,$names \
    "$suite" "$tree" >"$scratch/log" || { tail "$scratch/log"; exit 1; }
echo 127.0.0.1 here >>"$tree/etc/hosts"
cp "$package" "$tree/srv/old.deb"
# The next version differs in its number only.
dpkg-deb --raw-extract "$package" "$scratch/next"
sed -i 's/^Version: .*/&.1/' "$scratch/next/DEBIAN/control"
dpkg-deb --root-owner-group --build "$scratch/next" "$tree/srv/new.deb" >/dev/null
systemd-nspawn --directory="$tree" --register=no --keep-unit --private-network --bind=/dev/fuse \
    --console=pipe --boot </dev/null >"$scratch/log" 2>&1 &
container=$!
until inside systemctl is-system-running 2>/dev/null | grep -qE 'running|degraded'; do
    kill -0 "$container" 2>/dev/null || { cat "$scratch/log"; fail "the container ended"; }
    sleep 0.2
done

# All files but those that dpkg and the system themselves write.
files() { inside find / -xdev -path /var -prune -o -path /srv -prune -o -print | sort; }
files >"$scratch/before"

echo "== install"
inside apt-get install -y -q /srv/old.deb >"$scratch/log" 2>&1 || { cat "$scratch/log"; exit 1; }
inside test -e /usr/share/man/man1/dfs.1.gz -a -e /usr/share/bash-completion/completions/dfs
inside systemctl is-active dfs-node && fail "a node must not start before it is configured"

echo "== start, with the options of the oldest release"
git -C "$root" show c51964e:examples/deploy/node.conf >"$tree/etc/dfs/node.conf"
inside sed -i 's/^#memory = .*/memory = 512MiB/' /etc/dfs/node.conf
inside systemctl enable --now dfs-node
inside systemctl status --no-pager dfs-node | grep 'Status: "member of cluster'
inside systemctl show dfs-node -p MemoryMax | grep -x MemoryMax=805306368
inside systemctl show multi-user.target -p After | grep dfs-node && fail "booting waits for it"
inside dfs status >/dev/null
inside dfs doctor

echo "== names"
inside grep '^hosts:.*myhostname' /etc/nsswitch.conf
inside systemd-run --quiet --unit=second --uid=dfs \
    dfs-node --listen 127.0.0.1:7401 --join here --memory 0
until inside dfs --nodes here status | grep -q 127.0.0.1:7401; do
    inside systemctl is-active --quiet second || fail "the second node ended"
    sleep 0.2
done
inside systemctl stop second
code=0 && inside dfs --nodes nowhere status || code=$?
[[ $code == 1 ]] || fail "exit code $code for an unknown name"
echo hello | inside dfs put - /hello
inside dfs ls -l / | grep ' root *root .*hello'

echo "== mount"
inside mkdir /mnt/dfs
inside sh -c 'echo "127.0.0.1:7400 /mnt/dfs dfs _netdev,nofail 0 0" >>/etc/fstab'
inside mount /mnt/dfs
inside sh -c 'echo hello >/mnt/dfs/f'
inside findmnt /mnt/dfs

echo "== other users work only through the mount"
as() { inside setpriv --reuid="$1" --clear-groups --regid=65534 "${@:2}"; }
[[ $(as dfs dfs cat /hello) == hello ]] || fail "the user dfs is refused"
said=$(as nobody dfs cat /hello 2>&1) && fail "another user is served"
[[ $said == *"serves only its own user and root"* ]] || fail "$said"
[[ $(as nobody cat /mnt/dfs/f) == hello ]] || fail "another user cannot use the mount"
as nobody dfs du /mnt/dfs/f

echo "== the timer saves, and what is removed comes back"
inside systemctl is-enabled --quiet dfs-save.timer && fail "nobody has asked for saves"
inside systemctl enable --now dfs-save.timer
inside systemctl list-timers --no-pager | grep dfs-save
inside systemctl start dfs-save
inside dfs status | grep -i 'save'
inside dfs rm /f
inside dfs restore /var/lib/dfs/saves /f
inside systemctl disable --now dfs-save.timer

echo "== upgrade: the node and the mount go on"
before=$(inside systemctl show dfs-node -p MainPID)
inside apt-get install -y -q /srv/new.deb >"$scratch/log" 2>&1 || { cat "$scratch/log"; exit 1; }
inside needrestart -l -r a # Restarts outdated services without asking, as on Ubuntu Server.
[[ $(inside systemctl show dfs-node -p MainPID) == "$before" ]] || fail "the node was restarted"
[[ $(inside cat /mnt/dfs/f) == hello ]] || fail "the file is gone"
inside grep -q '^memory = 512MiB' /etc/dfs/node.conf || fail "the configuration is gone"

echo "== unmount: everything is flushed when umount returns"
inside sh -c 'head -c 20M /dev/urandom | tee /mnt/dfs/late | sha256sum >/srv/sum
    umount /mnt/dfs; pkill -KILL "mount.dfs|dfs-guard"
    dfs cat /late | sha256sum | cmp - /srv/sum' || fail "what was written last is lost"

echo "== remove"
inside rmdir /mnt/dfs
inside dfs keygen /etc/dfs/secret
inside apt-get purge -y -q dfs >"$scratch/log" 2>&1 || { cat "$scratch/log"; exit 1; }
inside pgrep dfs && fail "a process is left"
inside test -e /etc/dfs/secret || fail "the secret of the administrator is gone"
# apt writes the output of the package to a terminal, where lines end with a carriage return.
remove=$(sed -n 's/^Your files .* To remove both: \([^\r]*\).*/\1/p' "$scratch/log")
[[ -n $remove ]] || fail "it does not say what stays"
inside sh -c "$remove"
inside getent passwd dfs && fail "the user is left"
left=$(files | comm -13 "$scratch/before" - | grep -v '^/etc/.*-$' || true)
[[ -z $left ]] || fail "files are left: $left"
echo "all is well"
