# shellcheck shell=bash disable=SC2154 # guests.sh and `run` set the other variables.
# Sets up dfs on the guests as the manual says, runs jobs, and checks their files.

declare -A job # The name of each guest's latest job.
installed=''   # The package on the guests.
serial=0

install_package() { on "$1" "dpkg --install /host/$installed.deb >/dev/null"; }

# Follows install.md and mount.md in src/doc/start. Guest 1 is the saver.
configure() {
    {
        sed -n '/cat >.etc.dfs.node.conf/,/^ *END/s/^ *\(.* = \)/\1/p' \
            src/doc/start/install.md |
            sed "/^listen/s/10.0.0.1/10.0.0.$1/"
        [[ $1 != 1 ]] || echo 'saves = /var/lib/dfs-node'
    } >"$shared/node$1.conf"
    on "$1" "install -o dfs -m 400 /host/secret /etc/dfs/secret
        cat /host/node$1.conf >/etc/dfs/node.conf
        cat /host/fstab >>/etc/fstab
        systemctl --quiet enable --now --no-block dfs-node
        systemctl start --no-block remote-fs.target
        sync"
}

# set_up [old]: continues with the cluster of the previous scenario, if it has that package.
set_up() {
    [[ $installed != "${1:-new}" ]] || return 0
    installed=${1:-new}
    cut_power "${!kernel[@]}"
    rm -f "$work"/disk? "$shared"/{secret,*.sums}
    grep -m 1 ' /mnt/dfs dfs ' src/doc/start/mount.md >"$shared/fstab"
    boot 1 2 3
    in_parallel install_package 1 2 3
    on 1 'dfs keygen /host/secret >/dev/null 2>&1'
    in_parallel configure 1 2 3
    in_parallel await_node 1 2 3
    on 1 'systemctl --quiet is-active mnt-dfs.automount; mkdir -m 777 /mnt/dfs/jobs'
    start_jobs 1 2 3
    say "installed the $installed package"
}

# Makes the next scenario start with new guests.
forget_cluster() { installed=''; }

# The guests run their jobs in different ways. The saver's ends long before the others.
start_job() {
    local command="/host/job ${job[$1]}"
    install -m 666 /dev/null "$shared/${job[$1]}.sums"
    case $1 in
    1) on 1 "systemd-run --quiet -p RequiresMountsFor=/mnt/dfs $command 1" ;;
    2) on 2 "systemd-run --quiet $command 30" ;;
    3) log_in user 3 "systemd-cat $command 10 &>/dev/null &" ;;
    esac
    await test -s "$shared/${job[$1]}.sums"
}

start_jobs() {
    local guest
    for guest; do job[$guest]=guest$guest-$((++serial)); done
    in_parallel start_job "$@"
}

# Waits for guests that were told to stop. Their jobs must have written the last checkpoint.
await_shutdown() {
    local guest
    await_off "$@"
    for guest; do
        grep -q -- '-last$' "$shared/${job[$guest]}.sums" ||
            fail "the job on guest $guest could not write its last checkpoint"
    done
}

await_node() { await on "$1" 'systemctl is-active dfs-node'; }
await_redundancy() { await on "$1" "dfs can-stop 10.0.0.$1"; }

# Boots guests, and continues their jobs once all nodes are ready.
bring_back() {
    boot "$@"
    in_parallel await_node 1 2 3
    start_jobs "$@"
}

compare_files() { on "$1" "md5sum --check --quiet /host/expected-$serial"; }

# Waits until the cluster can lose another machine. Each guest must then have every synced file.
check() {
    await on 1 'dfs status | grep -q Healthy'
    in_parallel await_redundancy 1 2 3
    # A new name, because the guests cache the host's files.
    serial=$((serial + 1))
    cat "$shared"/*.sums >"$shared/expected-$serial"
    in_parallel compare_files 1 2 3
    say "all $(wc -l <"$shared/expected-$serial") synced files are intact"
}

list_processes() {
    local guest
    for guest in 1 2 3; do
        on "$guest" 'systemctl show --value --property=MainPID dfs-node
            pgrep -x "mount.dfs|dfs-guard"'
    done
}

# survive COMMAND...: no node, mount or guard may end because of the command.
survive() {
    local before
    before=$(list_processes)
    "$@"
    check
    [[ $(list_processes) == "$before" ]] || fail "a dfs process did not survive: $*"
}

# Follows src/doc/operations/replacing.md, and waits until the old process is gone.
replace_mount() {
    log_in root "$1" "$(sed -n 's/# for an fstab entry//p' src/doc/operations/replacing.md)"
    await on "$1" 'pgrep -cx mount.dfs | grep -x 1'
}

# Follows src/doc/operations/upgrading.md. Without standard input, no question can be answered.
upgrade() {
    local guest
    installed=new
    in_parallel install_package 1 2 3
    for guest in 1 2 3; do
        on "$guest" "cmp /host/node$guest.conf /etc/dfs/node.conf; sync"
        await_redundancy "$guest"
        on "$guest" 'systemctl restart dfs-node'
        replace_mount "$guest"
    done
    check
}
