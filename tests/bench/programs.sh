#!/usr/bin/env bash
# Benchmarks unmodified programs on three nodes. Needs root, Python 3.11 or later, and:
#
#     apt-get install ccache gcc git iproute2 libmpich-dev make mpich python3-pip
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
# free memory, and dfs then has to read them again, while tmpfs keeps them.
#
# Usage: tests/bench/programs.sh sharing|everyday [OPTIONS]; --help describes the rows
set -euo pipefail
here=$(realpath "$(dirname "$0")")
tools=$(realpath -m "$here/../../target/tools/bench")
# The system's interpreter, because an ordinary user must be able to run it.
python=${PYTHON:-/usr/bin/python3}
[[ ${1:-} =~ ^(sharing|everyday)$ ]] || { echo "usage: $0 sharing|everyday [--help]" >&2; exit 2; }

packages=(diskcache==5.6.4 mpmath==1.3.0 numpy==2.4.6 safetensors==0.8.0 sympy==1.14.0 uv==0.13.15)
wheels=(attrs==26.1.0 click==8.4.0 jinja2==3.1.6 pygments==2.20.0)
wanted="$("$python" -V) ${packages[*]} ${wheels[*]}"
umask 022
if [[ $(cat "$tools/installed" 2>/dev/null) != "$wanted" ]]; then
    rm -rf "$tools"
    "$python" -m pip install --quiet --target "$tools/packages" "${packages[@]}"
    "$python" -m pip download --quiet --no-deps --dest "$tools/wheels" "${wheels[@]}"
    echo "$wanted" >"$tools/installed"
fi

# The namespaces end all processes and mounts, however the benchmark exits.
scratch=$(mktemp -d /tmp/dfs-XXXXXX)
trap 'rmdir "$scratch"' EXIT
DFS_SCRATCH=$scratch DFS_TOOLS=$tools PYTHONPATH=$tools/packages \
    unshare --net --pid --mount-proc --kill-child "$python" -B "$here/programs/$1.py" "${@:2}"
