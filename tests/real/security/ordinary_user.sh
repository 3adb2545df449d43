#!/usr/bin/env bash
# What README.md shows, done by somebody who is not root. Run by `tests/real/security/users.rs` with
# a HOME of its own, and the programs in PATH.
set -eu
fail() { echo "FAILED: $*" >&2; exit 1; }
trap 'kill $(jobs -p) 2>/dev/null || true; fusermount3 -uqz "$HOME/x" || true' EXIT

# The README from its beginning: everything from one command.
mkdir "$HOME/x"
dfs-mount --embedded "$HOME/x" >"$HOME/ready"
cd "$HOME/x"
[[ $(stat -c '%A %u' .) == "drwxrwxrwt $UID" ]] || fail "the root is $(stat -c '%A %u' .)"
dfs snapshot / first
dfs rm -r /.snap/first
touch empty
echo hello >f
cp -a /etc/fuse.conf copied
mkdir -p d/e
cp -r d g
mv g h
ln -s f link && ln f hard
chmod 600 f && chmod u+x f
[[ $(cat link) == hello ]]
tar -cf t.tar d f link hard
mkdir out && tar -xf t.tar -C out && cmp f out/f
git init -q repo
cd repo
git config user.name n && git config user.email n@example.org
echo 1 >a && git add a && git commit -qm one
git clone -q . ../clone && cmp a ../clone/a
git status --short
cd "$HOME/x"
flock f cat f >/dev/null
df . >/dev/null
printf '#!/bin/sh\necho ran\n' >run && chmod +x run && [[ $(./run) == ran ]]
rm -r repo clone out d
dfs status | grep -q '^Healthy'
dfs df >/dev/null
[[ $(dfs cat /copied) == "$(cat copied)" ]]
dfs sync
cd "$HOME"

# Without FUSE, word for word. The second command waits for the first, also beside the other
# cluster.
dfs-node >"$HOME/ready" 2>"$HOME/one.log" &
[[ $(echo hello | dfs put - /hello && dfs cat /hello) == hello ]]
[[ ! -e $HOME/x/hello ]] || fail "that went to the other cluster"
umount "$HOME/x"
[[ $(stat -c %a /tmp/dfs-$UID) == 700 ]] || fail "others may enter /tmp/dfs-$UID"
if dfs-node 2>"$HOME/refused"; then fail "two nodes at one address"; fi
grep -q 'in use.*--listen' "$HOME/refused"
# One that was killed leaves its socket, which is in nobody's way.
kill -9 %% && wait %% || true
dfs-node >"$HOME/ready" 2>"$HOME/one.log" &
dfs-mount "$HOME/x"
echo hello >"$HOME/x/f"
umount "$HOME/x"
dfs doctor | grep -q ', like this program'
dfs shutdown
wait
[[ ! -e /tmp/dfs-$UID ]] || fail "left behind: $(ls -A /tmp/dfs-$UID)"

# A mount whose nodes were killed waits for each of them. Meanwhile another cluster may run at the
# address of one. Only that one is in use.
address() { sed 's/.*listen=\([^ ]*\).*/\1/' "$1"; }
dfs-node --listen 127.0.0.2:0 --memory 64MiB >"$HOME/old" 2>"$HOME/old.log" &
until grep -q ^ready "$HOME/old"; do sleep 0.05; done
second=$(address "$HOME/old")
dfs-node --listen 127.0.0.1:0 --memory 64MiB --join "$second" >"$HOME/other" 2>"$HOME/other.log" &
until grep -q ^ready "$HOME/other"; do sleep 0.05; done
dfs-mount "$HOME/x"
kill -9 %- %+
wait
dfs-node --listen "$second" --memory 64MiB >"$HOME/new" 2>"$HOME/new.log" &
until grep -q ^ready "$HOME/new"; do sleep 0.05; done
findmnt "$HOME/x" >/dev/null || fail "the mount has not waited"
dfs status | grep -q '^Degraded: 1 node' || fail "the cluster that is gone counts as one in use"
umount "$HOME/x"
dfs shutdown
wait

# Nodes of one's own. They are found at any address. Of two clusters, none is chosen at random.
dfs keygen "$HOME/secret"
dfs-node --listen 127.0.0.1:0 --secret-file "$HOME/secret" >"$HOME/closed" 2>"$HOME/closed.log" &
until grep -q ^ready "$HOME/closed"; do sleep 0.05; done
[[ $(echo hello | dfs put - /hello && dfs cat /hello) == hello ]]
dfs-node --listen 127.0.0.1:0 --memory 64MiB >"$HOME/one" 2>"$HOME/one.log" &
until grep -q ^ready "$HOME/one"; do sleep 0.05; done
if dfs ls 2>"$HOME/refused"; then fail "a cluster was chosen at random"; fi
grep -q -- "--nodes $(address "$HOME/one")" "$HOME/refused"
grep -q -- "--nodes $(address "$HOME/closed") --secret-file $HOME/secret" "$HOME/refused"
dfs --secret-file "$HOME/secret" shutdown
wait %?closed
export DFS_NODES=$(address "$HOME/one")
dfs-node --listen "unix:$HOME/two.sock" --join "$DFS_NODES" --memory 64MiB \
    >"$HOME/two" 2>"$HOME/two.log" &
until grep -q ^ready "$HOME/two"; do sleep 0.05; done
echo hello | dfs put - /hello
[[ $(dfs cat /hello) == hello ]]
dfs save "$HOME/saves" --keep 6 >"$HOME/saved"
dfs rm /hello && dfs restore "$HOME/saves" >"$HOME/restored"
[[ $(dfs cat /hello) == hello ]]
dfs mkdir /d
dfs put "$HOME/ready" /d/ready
dfs get /d/ready "$HOME/back" && cmp "$HOME/ready" "$HOME/back"
dfs mv /d/ready /d/moved
dfs ls /d | grep -q moved
dfs stat /d/moved >/dev/null
dfs locate /d/moved >/dev/null
dfs df >/dev/null
dfs status >/dev/null
dfs fsck >/dev/null
dfs-mount "$HOME/x"
[[ $(cat "$HOME/x/hello") == hello ]] || fail "the mount shows what was put"
echo more >>"$HOME/x/hello"
rm "$HOME/x/d/moved"
echo new >"$HOME/x/d/new"
dfs sync
dfs umount "$HOME/x"
[[ $(dfs cat /d/new) == new ]]
dfs rm -r /d
dfs rm /hello
dfs-mount "$HOME/x"
touch "$HOME/x/f"
fusermount3 -u "$HOME/x"

# A mount whose process was killed is cleared by the next one, also while the kernel remembers it.
dfs-mount -f "$HOME/x" >"$HOME/served" 2>"$HOME/served.log" &
served=$!
until grep -q ^ready "$HOME/served"; do sleep 0.05; done
stat "$HOME/x" >/dev/null
kill -9 $served
wait $served || true
dfs-mount "$HOME/x"
touch "$HOME/x/g"
umount "$HOME/x"
dfs shutdown
wait
[[ -z $(ls -A "$HOME/x") ]]
echo all done
