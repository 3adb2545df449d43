# shellcheck shell=bash disable=SC2154 # `run` sets `image` and `work`.
# Starts, stops and reaches the guests. Guest N has the address 10.0.0.N.

shared=/run/guests # The guests have this at /host.
declare -A kernel  # The process of each guest that is on.

say() { printf '%4d s  %s\n' "$SECONDS" "$*"; }
fail() { echo "FAILED: $*" >&2 && exit 1; }

# await COMMAND...: the limit is generous, because guests on a busy host are very slow.
await() {
    local deadline=$((SECONDS + 400))
    until "$@" &>/dev/null; do
        ((SECONDS < deadline)) || fail "timed out: $*"
        sleep 2
    done
}

create_network() {
    local guest
    mount -t tmpfs tmpfs /run
    mkdir -m 777 "$shared"
    ip link add switch address 02:00:00:00:01:00 up type bridge
    ip address add 10.0.0.100/24 dev switch
    for guest in 1 2 3; do
        ip tuntap add "cable$guest" mode tap
        ip link set "cable$guest" master switch
    done
}

# log_in USER GUEST COMMAND: runs the command in a login of its own.
log_in() {
    timeout --foreground 600 ssh -nq -F none -i "$image/key" -o BatchMode=yes \
        -o ConnectTimeout=60 -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null \
        "$1@10.0.0.$2" "${@:3}"
}

# on GUEST COMMAND: runs the command as root, in a login that lasts until the guest stops.
on() {
    log_in root "$1" -S "/run/ssh-${kernel[$1]}" -o ControlMaster=auto -o ControlPersist=yes \
        "set -e; $2"
}

# in_parallel FUNCTION GUEST...
in_parallel() {
    local guest pids=()
    for guest in "${@:2}"; do
        "$1" "$guest" &
        pids[guest]=$!
    done
    for guest in "${@:2}"; do wait "${pids[$guest]}" || fail "$1 on guest $guest"; done
}

boot() {
    local guest cpus
    mapfile -t cpus < <(taskset -cp $$ | sed 's/.*: //' | tr , '\n' |
        while IFS=- read -r first last; do seq "$first" "${last:-$first}"; done)
    for guest; do
        [[ -e $work/disk$guest ]] || cp --sparse=always "$image/disk" "$work/disk$guest"
        ip link set "cable$guest" up
        # tests/kernels/boot explains the session, the single CPU and the pipe.
        TMPDIR=/run setsid taskset -c "${cpus[guest % ${#cpus[@]}]}" "$image/linux" mem=384M quiet \
            "ubd0=$work/disk$guest" root=/dev/ubda rw uml_dir=/run con=null con0=null,fd:1 \
            "eth0=tuntap,cable$guest,02:00:00:00:00:0$guest" "systemd.hostname=guest$guest" \
            "systemd.machine_id=$(printf %032d "$guest")" \
            "systemd.setenv=GUEST_ADDRESS=10.0.0.$guest" \
            </dev/null &> >(cat >>"$work/console$guest") &
        kernel[$guest]=$!
        disown
    done
    for guest; do await on "$guest" 'systemctl is-active systemd-user-sessions'; done
}

# tell poweroff|reboot GUEST...
tell() {
    local guest pids=()
    for guest in "${@:2}"; do
        on "$guest" "systemctl start --no-block --job-mode=replace-irreversibly $1.target" &
        pids+=($!)
    done
    wait "${pids[@]}" || true # The shutdown may end the login first.
}

is_gone() { ! kill -0 -- "-$1"; }

await_off() {
    local guest
    for guest; do
        await test ! -e "/proc/${kernel[$guest]}/exe"
        # Its helper processes hold the disk and the cable.
        kill -KILL -- "-${kernel[$guest]}" 2>/dev/null || true
        await is_gone "${kernel[$guest]}"
        unset "kernel[$guest]"
    done
}

cut_power() {
    local guest
    for guest; do kill -KILL -- "-${kernel[$guest]}"; done
    await_off "$@"
}

# pause SECONDS GUEST...: the guests' clocks keep running.
pause() {
    local guest
    for guest in "${@:2}"; do kill -STOP "${kernel[$guest]}"; done
    sleep "$1"
    for guest in "${@:2}"; do kill -CONT "${kernel[$guest]}"; done
}

# Reads the disks, because a guest may be off or stuck.
print_logs() {
    local guest logs=$cache/logs
    rm -rf "$logs"
    for guest in 1 2 3; do
        mkdir -p "$logs/$guest"
        if [[ -v kernel[$guest] ]]; then on "$guest" 'journalctl --sync; sync' & fi
    done
    sleep 10
    for guest in 1 2 3; do
        echo "== guest $guest; more is in $logs/$guest"
        tee "$logs/$guest/console" <"$work/console$guest" | tail -n 10
        e2fsck -y -E journal_only "$work/disk$guest" &>/dev/null
        debugfs -R "rdump /var/log/journal \"$logs/$guest\"" "$work/disk$guest" 2>/dev/null
        journalctl --no-pager --lines 60 --directory "$logs/$guest/journal"
    done >&2
}
