#!/bin/bash
# A step of a CI job that tests on several machines at once: HOSTS=a,b,c ci.sh
# The runner needs a key with which ssh reaches them.
set -eu
export dir=/tmp/ci-$$
dfs run --hosts "$HOSTS" "$dir" -- bash -euc '
    cp -r . "$dir/source"
    tr , "\n" <<<"$HOSTS" |
        xargs -P 0 -I HOST ssh HOST "cd $dir/source && choom -n 300 -- ./test HOST"
'
