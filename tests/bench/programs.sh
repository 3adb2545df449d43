#!/usr/bin/env bash
# Times everyday commands on three nodes. Needs root, Python 3.11 or later, and:
#
#     apt-get install gcc git iproute2 make python3-pip
#
# The first run installs Python packages in target/tools/bench. The benchmark itself has no network
# besides loopback.
#
# Every row checks its results. The file systems take turns going first. The report has the medians
# of wall time and CPU time, and the requests by kind in the round with the median total. CPU time
# is that of the programs, the mounts and the nodes. Nodes and mounts run with `--http`, whose
# metrics supply the counts. The leader's counts include lease renewals, under `session`, and its
# own share of the chunk traffic, under `store` and `fetch`.
#
# To profile a row, run the script under `perf record -g`, with `--only`. The report warns if the
# kernel evicted cached pages during the run. Some virtual machines do that to idle pages even with
# free memory, and dfs then has to read them again, while the baseline's tmpfs keeps them.
#
# Usage: tests/bench/programs.sh --baseline PASSTHROUGH [OPTIONS]; --help describes the rows
set -euo pipefail
here=$(realpath "$(dirname "$0")")
tools=$(realpath -m "$here/../../target/tools/bench")
# The system's interpreter, because an ordinary user must be able to run it.
python=${PYTHON:-/usr/bin/python3}

packages=(mpmath==1.3.0 safetensors==0.8.0 sympy==1.14.0
    'numpy==2.4.6; python_version < "3.12"' 'numpy==2.6.0; python_version >= "3.12"')
wanted="$("$python" -V) ${packages[*]}"
umask 022
if [[ $(cat "$tools/installed" 2>/dev/null) != "$wanted" ]]; then
    rm -rf "$tools"
    "$python" -m pip install --quiet --target "$tools/packages" "${packages[@]}"
    echo "$wanted" >"$tools/installed"
fi

# The namespaces end all processes and mounts, however the benchmark exits.
scratch=$(mktemp -d /tmp/dfs-XXXXXX)
trap 'rmdir "$scratch"' EXIT
DFS_SCRATCH=$scratch DFS_TOOLS=$tools PYTHONPATH=$tools/packages \
    unshare --net --pid --mount-proc --kill-child "$python" -B "$here/programs/everyday.py" "$@"
