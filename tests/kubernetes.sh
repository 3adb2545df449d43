#!/usr/bin/env bash
# Runs examples/deploy/kubernetes.yaml in the cluster that kubectl reaches, and restarts and drains
# its nodes one after the other, each as soon as Kubernetes allows it: nothing may be lost. Needs
# three machines that have the images dfs:0.8.0 and busybox:1.36, and no namespace `dfs` yet.
# Usage: tests/kubernetes.sh [PROGRAM_DFS]
set -euo pipefail
fail() { echo "FAILED: $*" >&2; exit 1; }
root=$(realpath "$(dirname "$0")/..")
dfs=$(realpath "${1:-$root/target/debug/dfs}")
scratch=$(mktemp -d "${TMPDIR:-/tmp}/dfs-XXXXXX")
kubectl create namespace dfs || { rm -r "$scratch"; exit 1; }
end() {
    # Deleting a namespace that has running pods takes time in proportion to their grace period.
    kubectl --namespace dfs delete daemonsets,statefulsets --all --cascade=foreground --timeout=2m
    kubectl delete namespace dfs --timeout=2m
    kubectl delete priorityclass dfs-node --ignore-not-found
    rm -r "$scratch"
}
trap end EXIT
inside() { kubectl --namespace dfs exec --stdin dfs-0 -- dfs "$@"; }
ready() {
    kubectl --namespace dfs wait --for=jsonpath='{.status.readyReplicas}'=3 statefulset/dfs \
        --timeout=5m
}
check() {
    inside cat /file | cmp - "$scratch/file" || fail "the file is not what it was"
    inside fsck | grep -x clean || fail "copies are missing"
}

echo "== start"
"$dfs" keygen "$scratch/secret"
kubectl --namespace dfs create secret generic dfs --from-file="$scratch/secret"
kubectl apply --validate=strict -f "$root/examples/deploy/kubernetes.yaml"
ready
kubectl --namespace dfs wait --for=jsonpath='{.status.phase}'=Succeeded pod/dfs-example --timeout=2m
head -c 200M /dev/urandom >"$scratch/file"
inside put - /file <"$scratch/file"

echo "== switch the mounts to a client key"
"$dfs" keygen --role client --secret-file "$scratch/secret" "$scratch/client.key"
kubectl --namespace dfs create secret generic dfs-root --from-file="$scratch/secret"
kubectl --namespace dfs create secret generic dfs --from-file=secret="$scratch/client.key" \
    --dry-run=client --output yaml | kubectl replace -f -

echo "== restart one after the other"
TIMEOUT=300 "$root/examples/deploy/restart-nodes"
ready
check

echo "== drain one machine after the other"
machines=$(kubectl --namespace dfs get pods --selector app=dfs-node \
    --output jsonpath='{.items[*].spec.nodeName}')
for machine in $machines; do
    drained=yes
    kubectl drain "$machine" --pod-selector app=dfs-node --timeout=5m >"$scratch/log" 2>&1 \
        || drained=no
    kubectl uncordon "$machine"
    [[ $drained == yes ]] || { cat "$scratch/log"; fail "$machine cannot be drained"; }
done
ready
check
echo "all is well"
