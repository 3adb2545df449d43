#!/usr/bin/env bash
# Runs a command against a temporary Kubernetes cluster of three machines. Each machine is a set of
# namespaces with a real kubelet and containerd. The cluster has no route to the outside, so its
# images are built here, and stand_ins.py replaces the CSI sidecars.
#
# Needs root, cgroup v1, and these Debian packages:
#   buildah busybox containerd containernetworking-plugins dnsmasq-base iproute2 openssl runc
#   attr procps
# Usage: [DFS_BIN=target/debug] tests/chart/cluster.sh COMMAND...
set -euo pipefail
# shellcheck source=tests/chart/tools.sh
source "$(dirname "$0")/tools.sh"
self=tests/chart/cluster.sh
export KUBECONFIG=/run/cluster/kubeconfig KUBECACHEDIR=/run/cluster/cache
logs=$PWD/target/chart-logs

daemon() { "$@" >"$logs/$(hostname)-$1.log" 2>&1 & }

# Prints the directory of this process's cgroup in each hierarchy.
own_cgroups() {
    local controllers path
    while IFS=: read -r _ controllers path; do
        if [[ $controllers ]]; then
            findmnt -nfo TARGET -t cgroup -O "$controllers"
        else
            findmnt -nfo TARGET -t cgroup2
        fi | sed "s|\$|$path|"
    done </proc/self/cgroup
}

# Moves this process into a new child of its cgroups, so that the caller's limits still apply.
enter_cgroup() {
    local parent
    for parent in $(own_cgroups); do
        mkdir "$parent/$1"
        if [[ -e $parent/cpuset.mems ]]; then cp "$parent"/cpuset.{cpus,mems} "$parent/$1"; fi
        echo $$ >"$parent/$1/cgroup.procs"
    done
}

clean_up() {
    local parent
    rm -rf "target/$CLUSTER"
    for parent in $(own_cgroups); do
        find "$parent" -depth -type d -path "*/$CLUSTER-*" -delete
    done
}

# Copies the shared libraries of the given programs below the directory $1.
copy_libraries() {
    { ldd "${@:2}" || true; } | sed -n 's|^\s[^/]*\(/\S*\).*|\1|p' | sort -u |
        xargs -r cp --parents -t "$1"
}

build_images() {
    local context=/run/cluster/context applet container
    local buildah=(buildah --root /run/cluster/buildah --storage-driver vfs)
    mkdir -p $context/{target/package/{tree/usr/bin,csi},libraries,busybox/bin}
    cp "$DFS_BIN"/dfs{,-node,-mount} $context/target/package/tree/usr/bin
    cp "$DFS_BIN/dfs-csi" $context/target/package/csi
    # Unlike the packaged programs, development builds are linked dynamically.
    copy_libraries $context/libraries "$DFS_BIN"/dfs{,-node,-mount,-csi}
    { cat examples/deploy/Dockerfile && echo 'COPY libraries/ /'; } >$context/Dockerfile
    "${buildah[@]}" build --quiet --tag docker-archive:/run/cluster/dfs.tar:dfs:0.8.0 $context

    cp "$(command -v busybox)" $context/busybox/bin
    copy_libraries $context/busybox $context/busybox/bin/busybox
    # Without chattr, kubernetes.yaml leaves no immutable directory behind.
    for applet in $(busybox --list | grep -vxE 'busybox|chattr'); do
        ln -s busybox "$context/busybox/bin/$applet"
    done
    container=$("${buildah[@]}" from scratch)
    "${buildah[@]}" copy --quiet "$container" $context/busybox /
    # The image ignores its arguments and idles, so it also serves as the pause and sidecar images.
    "${buildah[@]}" config --env PATH=/bin \
        --entrypoint '["sh", "-c", "trap exit TERM; sleep 1d & wait", "idle"]' "$container"
    "${buildah[@]}" commit --quiet "$container" docker-archive:/run/cluster/busybox.tar:busybox:1.36
}

start_control_plane() {
    local token key=/run/cluster/key.pem certificate=/run/cluster/certificate.pem
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >/run/cluster/tokens
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=cluster -keyout $key -out $certificate \
        -addext subjectAltName=IP:10.77.0.1 2>/dev/null
    kubectl config set-cluster test --server=https://10.77.0.1:6443 \
        --certificate-authority=$certificate
    kubectl config set-credentials admin --token="$token"
    kubectl config set-context test --cluster=test --user=admin
    kubectl config use-context test
    daemon etcd --data-dir /run/etcd
    daemon kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=10.77.0.1 \
        --tls-cert-file=$certificate --tls-private-key-file=$key --allow-privileged \
        --token-auth-file=/run/cluster/tokens --authorization-mode=RBAC \
        --service-account-key-file=$key --service-account-signing-key-file=$key \
        --service-account-issuer=https://10.77.0.1 --service-cluster-ip-range=10.78.0.0/24 \
        --kubelet-preferred-address-types=InternalIP \
        --admission-control-config-file=tests/chart/config/admission.yaml
    eventually kubectl get --raw /readyz
    daemon kube-controller-manager --kubeconfig=$KUBECONFIG --leader-elect=false --secure-port=0 \
        --flex-volume-plugin-dir=/run/cluster/flex
    daemon kube-scheduler --kubeconfig=$KUBECONFIG --leader-elect=false --secure-port=0
}

# Runs as process 1, so that the whole cluster exits with it.
run_cluster() {
    local number
    hostname control
    mount -t tmpfs tmpfs /run
    mount -t tmpfs tmpfs /var/lib
    # A short path, because socket addresses are limited to 107 bytes.
    mkdir -p /run/cluster "target/$CLUSTER/hosts"
    mount --bind "target/$CLUSTER" /run/cluster
    ip link set lo up
    ip link add switch address 02:00:00:00:00:01 up type bridge
    ip address add 10.77.0.1/16 dev switch
    build_images >/dev/null
    start_control_plane >/dev/null
    daemon dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/#/ \
        --hostsdir=/run/cluster/hosts
    for number in 1 2 3; do
        mkdir -p /run/cluster/machine$number/kubelet/plugins_registry
        ip netns add machine$number
        ip link add port$number up master switch type veth peer eth0 netns machine$number
        nsenter --net=/run/netns/machine$number $self --isolate $number &
    done
    daemon python3 -u tests/chart/stand_ins.py
    eventually kubectl wait --for=condition=Ready node/machine{1,2,3}
    "$@" && return
    kubectl get pods,events --all-namespaces --output wide >"$logs/objects.log"
    fail "$*; see $logs"
}

run_machine() {
    local number=$1 cgroups type target options setting image
    hostname "machine$number"
    ip link set lo up
    ip link add pods address "02:00:00:00:01:0$number" up type bridge
    ip link set eth0 up master pods
    ip address add "10.77.$number.1/16" dev pods

    # Mounted again, the hierarchies show only this machine's cgroups.
    cgroups=$(findmnt -nro FSTYPE,TARGET,FS-OPTIONS -t cgroup,cgroup2)
    while read -r type target options; do
        umount "$target"
        mount -t "$type" -o "$options" cgroup "$target"
    done <<<"$cgroups"
    mount --bind "/run/cluster/machine$number" /var/lib
    mkdir -p /run/containerd /var/lib/networks "$logs/machine$number"
    mount -t tmpfs tmpfs /run/containerd
    mount --bind "$logs/machine$number" /var/log
    # The kubelet sets these, and they are not namespaced. Give it copies, to leave the host alone.
    for setting in /proc/sys/{vm/{overcommit_memory,panic_on_oom},kernel/panic{,_on_oops}} \
        /proc/sys/kernel/keys/root_max{keys,bytes}; do
        cat "$setting" >"/var/lib/${setting##*/}"
        mount --bind "/var/lib/${setting##*/}" "$setting"
    done
    mount --make-rshared /

    sed "s/MACHINE/$number/g" tests/chart/config/network.json >/var/lib/networks/pods.conflist
    daemon containerd --config tests/chart/config/containerd.toml
    for image in /run/cluster/*.tar; do
        eventually ctr --namespace k8s.io images import "$image"
    done
    grep -o 'registry.k8s.io/.*' examples/deploy/chart/values.yaml |
        xargs ctr --namespace k8s.io images tag docker.io/library/busybox:1.36 >/dev/null
    # Like a service manager, restart the kubelet when a test stops it.
    while true; do
        daemon kubelet --config=tests/chart/config/kubelet.yaml --kubeconfig=$KUBECONFIG \
            --node-ip="10.77.$number.1"
        echo $! >/var/lib/kubelet.pid
        wait $!
    done
}

case ${1:?usage: $self COMMAND...} in
--cluster) run_cluster "${@:2}" ;;
--isolate)
    enter_cgroup "$CLUSTER-$2"
    exec unshare --mount --uts --cgroup $self --machine "$2"
    ;;
--machine) run_machine "$2" ;;
*)
    ((EUID == 0)) || fail "this test needs root"
    [[ -d /sys/fs/cgroup/memory ]] || fail "this test needs a host with cgroup v1"
    for program in buildah busybox containerd /usr/lib/cni/bridge dnsmasq ip openssl runc \
        pgrep setfattr; do
        command -v $program >/dev/null || fail "$program is missing; see the header of $self"
    done
    need_program etcd etcd
    need_program kube-apiserver kubernetes-server=1.34
    need_program kubelet kubernetes-node=1.34
    need_program kubectl kubernetes-client=1.34
    need_module grpc grpcio
    unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
    rm -rf "$logs"
    mkdir -p "$logs"
    export CLUSTER=dfs-test-$$
    mkdir -m 700 "target/$CLUSTER"
    trap clean_up EXIT
    unshare --mount --net --uts --pid --kill-child --mount-proc $self --cluster "$@"
    ;;
esac
