# shellcheck shell=bash disable=SC2154 # guests.sh and cluster.sh set the variables.
# The scenarios. Between them, all guests run a node, a mount and a job.

# restart poweroff|reboot GUEST...
restart() {
    tell "$@"
    await_shutdown "${@:2}"
    bring_back "${@:2}"
    check
}

crash() {
    cut_power "$@"
    bring_back "$@"
    check
}

exhaust_memory() { log_in user "$1" /host/exhaust-memory; }

scenario_all_at_once() {
    set_up
    restart reboot 1 2 3
}

# The saver is told first.
scenario_seconds_apart() {
    local guest
    set_up
    for guest in 1 2 3; do
        tell poweroff "$guest"
        sleep 2
    done
    await_shutdown 1 2 3
    bring_back 1 2 3
    check
}

scenario_one_at_a_time() {
    local guest
    set_up
    for guest in 1 2 3; do restart reboot "$guest"; done
}

scenario_saver_first_and_slow() {
    set_up
    tell reboot 1
    await_shutdown 1
    tell reboot 2 3
    sleep 200 # Longer than a node without a leader delays its machine.
    boot 1
    await_shutdown 2 3
    bring_back 2 3
    start_jobs 1
    check
}

# Guests boot and accept logins without a cluster, even if a service needs the mount.
scenario_saver_last_and_slow() {
    local reader
    set_up
    on 2 'sed -i.orig s/nofail/nofail,x-systemd.mount-timeout=1h,wait=1h/ /etc/fstab
        printf "%s\n" [Unit] RequiresMountsFor=/mnt/dfs [Service] ExecStart=true \
            >/etc/systemd/system/early.service
        systemctl --quiet add-wants multi-user.target early.service'
    tell reboot 2 3
    await_shutdown 2 3
    tell reboot 1
    await_shutdown 1
    boot 2 3
    log_in user 2 true
    on 2 'cat /host/*.sums | md5sum --check --quiet' &
    reader=$!
    # This takes as long as a mount waits by default.
    log_in user 3 '! ls /mnt/dfs/ 2>/dev/null' || fail "the empty mount point was visible"
    bring_back 1
    wait $reader || fail "an early reader did not wait for the files"
    on 2 'mv /etc/fstab.orig /etc/fstab; sync'
    start_jobs 2 3
    check
}

# Only saved files are safe here. A saver saves when it is restarted.
scenario_power_failure() {
    local saved
    set_up
    saved=$(cat "$shared"/*.sums)
    on 1 'systemctl restart dfs-node'
    cut_power 1 2 3
    rm "$shared"/*.sums
    echo "$saved" >"$shared/saved.sums"
    bring_back 1 2 3
    check
}

# The cluster cannot release a node that it cannot reach.
power_off_unplugged() {
    on 3 'systemd-run --quiet sh -c "sleep 2; ip link set eth0 down; systemctl poweroff"'
    await_off 3
}

scenario_cut_off() {
    set_up
    power_off_unplugged
    bring_back 3
    check
}

# The services stay "activating" while the restore fails.
scenario_cut_off_while_starting() {
    local drop_in=/etc/systemd/system/dfs-node.service.d saves=/var/lib/dfs-node/saves
    set_up
    on 1 "mkdir $drop_in; printf '[Service]\nExecStartPre=chmod 0 $saves\n' >$drop_in/fail.conf"
    tell reboot 1 2 3
    await_shutdown 1 2 3
    boot 1 2 3
    await on 3 'dfs status | grep RESTORE_FAILED'
    power_off_unplugged
    on 1 "rm -r $drop_in; systemctl daemon-reload; chmod 700 $saves; sync"
    bring_back 3
    start_jobs 1 2
    check
}

# A mount that an administrator has replaced or started must outlive that login. Guest 3 has an
# entry without an automount, as earlier manuals had.
scenario_mounted_from_login() {
    set_up
    replace_mount 2
    await on 3 'systemctl stop mnt-dfs.mount mnt-dfs.automount'
    log_in root 3 'sed -i.orig s/,x-systemd.automount// /etc/fstab && systemctl daemon-reload &&
        mount /mnt/dfs && dfs doctor | grep -q x-systemd.automount && mv /etc/fstab{.orig,}'
    restart reboot 2 3
}

scenario_pause() {
    set_up
    survive pause 40 1 2 3
}

# The last command must find the user's own cluster, beside a node whose secret it cannot read.
scenario_out_of_memory() {
    set_up
    survive exhaust_memory 2
    log_in user 2 'dfs run --hosts localhost --memory 64MiB /tmp/job -- sh -ec "
        head -c 20M /dev/urandom | tee data | dd of=/tmp/job/data bs=1M conv=fsync status=none
        /host/exhaust-memory; cmp data /tmp/job/data
        unset DFS_NODES DFS_SECRET_FILE; dfs cat /data | cmp data"'
}

# Once the saver is gone, the last node has unsaved files, and its removal must explain the wait.
scenario_uninstall() {
    local removal
    set_up
    on 1 'dpkg --remove dfs >/dev/null'
    on 2 'dpkg --purge dfs >/dev/null 2>&1; test ! -e /etc/dfs/node.conf
        test ! -L /etc/systemd/system/multi-user.target.wants/dfs-node.service'
    on 3 'date | dd of=/mnt/dfs/unsaved conv=fsync; dpkg --remove dfs' &>"$work/removal" &
    removal=$!
    await grep 'cannot stop yet.*save' "$work/removal"
    install_package 1
    on 1 'cmp /host/node1.conf /etc/dfs/node.conf; systemctl --quiet is-enabled dfs-node
        systemctl start --no-block dfs-node'
    wait $removal
    on 1 'dfs cat /unsaved >/dev/null'
    forget_cluster
}

# The upgrade comes second, because the old package does not survive most of the other steps.
scenario_mixed() {
    local seed=${DFS_SEED:-1} steps=${DFS_STEPS:-30} step guest action
    set_up old
    for ((step = 1; step <= steps; step++)); do
        local draw=$((16#$(sha256sum <<<"$seed $step" | cut -c-8)))
        guest=$((draw % 3 + 1))
        case $step:$((draw / 3 % 6)) in
        2:*) action=(upgrade) ;;
        1:* | *:0) action=(crash "$guest") ;;
        *:1) action=(restart reboot "$guest") ;;
        *:2) action=(restart reboot 1 2 3) ;;
        *:3) action=(survive pause $((5 + draw % 41)) "$guest") ;;
        *:4) action=(survive pause 40 1 2 3) ;;
        *:5) action=(survive exhaust_memory "$guest") ;;
        esac
        say "seed $seed, step $step: ${action[*]}"
        "${action[@]}"
    done
}
