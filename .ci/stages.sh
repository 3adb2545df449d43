# shellcheck shell=bash
# The stages of .ci/run. Each builds what it needs, so that it can run alone. A command that fails
# ends its stage, unless it runs through `check`.

csi=(--manifest-path mount/csi/Cargo.toml)

# These take a third of the tests' CPU time, and cover code that rarely changes or that also has
# smaller tests. The deep run has them: the simulations in `sweep`, and the others in `slow`.
slow='(
    binary(simulation) and test(/^injected_bugs::|::no_rates_|^scenarios::budgets::/)
    or binary(real) and (
        test(/^cli::(job|save_space|save_snapshot|tar_differential)::/)
        or test(/^cluster::(memory|saves::(liveness|seeded|sharing))::/)
        or test(/^forks::(differential|sandbox_example)::/)
        or test(/^security::(attacks|flood)::/)
        or test(large_directory)
    )
    or test(/^untrusted_peers::|small_screen_drops_lower_tables/)
)'

build_programs() {
    cargo build --quiet --locked --bins
    export DFS_BIN=$PWD/target/debug
}

# Runs the tests that match the filter $1 and are not in the quick tier.
beyond_quick_tier() {
    tests/run --profile quick --ignore-default-filter -E "not default() and $1"
}

# with_fresh_seeds COUNT COMMAND...
with_fresh_seeds() {
    check env "DFS_SEEDS_FROM=$DFS_FRESH_SEED" "DFS_SEEDS=$1" "${@:2}"
}

quick_tier_covers_all_guarantees() {
    cargo-nextest nextest list --cargo-quiet --workspace --exclude dfs-bench --exclude dfs-python \
        --profile quick --color never | awk -F '`' '
        FILENAME == "-" { sub(/.*[: ]/, ""); quick[$0]; next }
        /^## / { guarantee = $0; untested[guarantee] }
        $2 != "" && $2 in quick { delete untested[guarantee] }
        END {
            for (guarantee in untested) { print "no quick test for", guarantee; status = 1 }
            exit status
        }' - tests/guarantees.md
}

# The gate

stage_quick() {
    check tests/run
    check quick_tier_covers_all_guarantees
}

stage_simulation() {
    beyond_quick_tier "binary(simulation) and not $slow"
}

stage_rest() {
    build_programs
    beyond_quick_tier "not binary(simulation) and not $slow"
}

stage_lint() {
    renice 10 $$ >/dev/null # The stages beside it have timeouts.
    check cargo fmt --all --check
    check cargo fmt "${csi[@]}" --check
    check .ci/check-features
    check .ci/lint-scripts
    check env PYTHONPATH=tests/bench python3 tests/bench/compare/test_verdict.py
    check cargo clippy --quiet --workspace --all-targets --keep-going -- -D warnings
    check cargo clippy --quiet --workspace --test soak --test status_page -- -D warnings
    check cargo clippy --quiet "${csi[@]}" --locked --all-targets --target-dir target -- -D warnings
    check env RUSTDOCFLAGS="-D warnings" cargo doc --quiet --workspace --no-deps --lib
}

stage_python() {
    examples/deploy/package/build-wheel --dev
    tests/python/run
}

stage_upgrade() {
    local old
    build_programs
    if old=$(tests/build_release.sh "$(awk 'END { print $3 }' tests/releases.txt)"); then
        check tests/rolling_upgrade.sh "$old" target/debug
        check tests/replace_old_mount.sh "$old" target/debug
        check env "DFS_OLD_BIN=$old" tests/run --test real --run-ignored only beside_old_mount
    elif (($? == 77)); then
        echo "skipped the rolling upgrade and the mount replacement" >&2
    else
        return 1
    fi
}

# The deep run

stage_seeds() {
    build_programs
    with_fresh_seeds 100 tests/run --test simulation \
        soak byzantine_client routine_ saved_files_come_back
    with_fresh_seeds 5 tests/run --test simulation scenarios::{page_cache,quotas,shedding}
    with_fresh_seeds 1 tests/run --test simulation save_pins
    with_fresh_seeds 3 tests/run --test real forks::differential page_cache::{differential,records}
    examples/deploy/package/build-wheel --dev
    with_fresh_seeds 1 tests/python/run -k 'test_random or test_retries'
}

stage_sweep() {
    build_programs
    DFS_SWEEP=1 tests/run -E 'binary(simulation) or test(/^(mount::bystanders|security::keyless)/)'
}

stage_slow() {
    build_programs
    beyond_quick_tier "not binary(simulation) and $slow"
}

stage_csi() {
    build_programs
    check tests/run --workspace "${csi[@]}" --locked --target-dir target
    check tests/chart/lint.sh
}

# From the first release, and from the newest that is no longer supported.
stage_steps() {
    local commit commits
    build_programs
    mapfile -t commits < <(awk '!/^#/ { print $3 }' tests/releases.txt)
    for commit in "${commits[0]}" "${commits[-2]}"; do
        check tests/step_upgrade.sh "$commit" target/debug
    done
}

# Worker threads are off by default on small machines.
stage_threads() {
    build_programs
    DFS_THREADS=3 tests/run --test real mount::caches mount::deadlock
}

stage_posix() {
    build_programs
    if ! command -v pjdfstest >/dev/null && [[ ! -x target/tools/bin/pjdfstest ]]; then
        cargo install --quiet --locked --debug --root target/tools --version 0.2.2 pjdfstest
    fi
    tests/pjdfstest.sh
}

# Debian 12's User-Mode Linux is 6.1.
stage_kernel() {
    tests/kernels/run uml
}

stage_machines() {
    build_programs
    tests/machines/run all_at_once
}

stage_soak() {
    build_programs
    check env "DFS_SOAK_SEED=$DFS_FRESH_SEED" tests/run --test soak -j1 --success-output immediate
}

stage_engines() {
    build_programs
    check tests/real_programs.sh
    check tests/snakemake/run
    examples/deploy/package/build-wheel --dev
    check tests/python/frameworks.sh
}

# The gate has the oldest supported Python. This is the newest for which all libraries have wheels.
stage_new_python() {
    local prefix
    prefix=$(mktemp -d) # Outside the checkout, so that `nobody` can run it.
    chmod 755 "$prefix"
    micromamba create --quiet --yes --prefix "$prefix/python" --channel conda-forge python=3.14
    examples/deploy/package/build-wheel --dev
    check env "PYTHON=$prefix/python/bin/python" tests/python/run
    rm -rf "$prefix"
}

stage_spot() {
    build_programs
    check env "DFS_SEEDS_FROM=$DFS_FRESH_SEED" tests/engines/run
}

stage_book() {
    install_mdbook
    mdbook build src/doc
    tests/book.py target/book
}

stage_licenses() {
    PATH=$PWD/target/tools/bin:$PATH
    cargo install --quiet --locked --debug --root target/tools --version 0.22.3 cargo-deny
    # Not every machine reaches the list of advisories, so only the hosted workflow checks it.
    check cargo deny --workspace --config .ci/deny.toml check licenses bans sources
    # The bans do not apply to the driver, because they include tokio.
    check cargo deny "${csi[@]}" --config .ci/deny.toml check licenses sources \
        --allow license-exception-not-encountered
}

# These two use `buffered`, which was the default of 0.8.0. Drop that after the next release.
stage_costs() {
    local old
    install_packages valgrind:valgrind
    cargo build --quiet --locked --release --bins
    old=$(tests/build_release.sh "$(awk 'END { print $3 }' tests/releases.txt)" --release)
    tests/bench/instructions.py -o buffered "$old" target/release
}

stage_compare() {
    tests/bench/compare/run -o buffered
}
