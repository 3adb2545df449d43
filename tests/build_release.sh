#!/usr/bin/env bash
# Builds the programs of an earlier commit, once, and prints their directory. Exits with 77 if the
# commit is not in this clone and cannot be fetched.
# Usage: tests/build_release.sh COMMIT [--release]
set -euo pipefail
name=${1:?usage: build_release.sh COMMIT [--release]}
# Optimizing the large crates would take longer than the tests that use these programs.
profile=debug options=(--config=profile.dev.package.dfs-{client,mount,node}.opt-level=0)
if [[ ${2-} == --release ]]; then profile=release options=(--release); fi
cd "$(dirname "$0")/.."
root=$PWD

resolve() { git rev-parse --quiet --verify "$name^{commit}"; }
if ! resolve >/dev/null && [[ $(git rev-parse --is-shallow-repository) == true ]]; then
    # An abbreviated hash cannot be fetched by itself.
    echo "this shallow clone lacks $name: fetching the history" >&2
    GIT_TERMINAL_PROMPT=0 timeout 300 git fetch --quiet --unshallow >&2 || true
fi
if ! commit=$(resolve); then
    echo "cannot build $name: it is not in this clone, which needs the project's full history" >&2
    exit 77
fi

programs=$root/target/releases/$commit${2-}
if [[ ! -d $programs ]]; then
    mkdir -p "${programs%/*}"
    # The sources stay outside the repository, whose Cargo configuration would apply to them.
    sources=$(mktemp -d) build=$(mktemp -d "$programs.XXXXXX")
    trap 'rm -rf "$sources" "$build"' EXIT
    git archive "$commit" | tar -x -C "$sources"

    # Sharing a target directory would be wrong: Cargo gives the crates of both commits the same
    # file names, and tells them apart only by modification times. So start a new one with a copy of
    # the compiled dependencies, and nothing of dfs. Cargo rebuilds those that do not fit.
    mkdir "$build/$profile" "$build/programs"
    if [[ -d target/$profile/build ]]; then
        (
            cd "target/$profile"
            # Cargo's lock keeps out the temporary and partial files of a concurrent build.
            flock .cargo-build-lock find build -mindepth 1 -maxdepth 1 ! -name 'dfs*' \
                -exec cp -a --parents -t "$build/$profile" {} +
        )
    fi
    echo "building $name" >&2
    (
        cd "$sources"
        CARGO_INCREMENTAL=0 cargo build --quiet --locked --bins --target-dir "$build" \
            "${options[@]}" >&2
    )
    mv "$build/$profile"/{dfs,dfs-node,dfs-mount} "$build/programs"
    mv -T "$build/programs" "$programs"
fi
echo "$programs"
