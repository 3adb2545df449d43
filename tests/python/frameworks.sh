#!/usr/bin/env bash
# Runs the checks of frameworks.py on the wheel from examples/deploy/package/build-wheel. It needs
# root, and installs several gigabytes of PyTorch and Ray into target/frameworks.
set -euo pipefail
cd "$(dirname "$0")/../.."

environment=$PWD/target/frameworks
install=(python3 -m pip --python "$environment/bin/python" install --quiet --no-compile)
"${PYTHON:-/usr/bin/python3}" -m venv --without-pip "$environment"
"${install[@]}" torch==2.16.0 'ray[data]==2.61.0' fsspec psutil
"${install[@]}" --force-reinstall --no-deps target/wheel/dfs-*.whl

# Otherwise every worker would compile these large packages again.
unset PYTHONDONTWRITEBYTECODE
status=0
for name in dataloader checkpoint ray workers; do
    # With only loopback, Ray cannot contact other hosts.
    if ! unshare --net sh -c 'ip link set lo up && exec "$@"' sh \
        timeout --foreground 600 "$environment/bin/python" tests/python/frameworks.py "$name"; then
        echo "failed: $name" >&2
        status=1
    fi
done
exit "$status"
