# This workflow has not run on GitHub yet. So far, only actionlint has checked it.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  # These two start the deep run instead of the gate.
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      IS_DEEP: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    # .ci/run needs root, and Debian's packages, such as User-Mode Linux. This image is Debian 12
    # with cargo on PATH. Its version is fixed, because each release of Rust adds lints.
    container:
      image: rust:1.100-bookworm
      # The tests mount file systems and create namespaces. They also wait for orphaned processes
      # to disappear, which takes an init process.
      options: --privileged --device /dev/fuse --init
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # The rolling upgrade builds the last release.
          persist-credentials: false

      # The scripts install nextest, Helm and actionlint with it.
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none

      - name: Prepare the container
        run: |
          # Without it, the tests that mount would be skipped.
          test -w /dev/fuse
          # Docker's is small and noexec, and User-Mode Linux runs from memory that it maps there.
          mount -o remount,exec,size=8g /dev/shm
          # The checkout belongs to the runner's user.
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt

      # Cargo rebuilds the workspace's own crates anyway, because a checkout has new mtimes. The
      # key names what the dependencies, the tools, the guest image and the last release depend on.
      - uses: actions/cache@v6
        with:
          path: |
            /usr/local/cargo/registry
            target/debug
            target/kernels
            target/machines
            target/releases
            target/tools
          key: >-
            build-${{ env.IS_DEEP }}-${{ hashFiles('Cargo.*', 'mount/csi/Cargo.*', '.cargo/*',
            '.ci/*', '.github/workflows/*', 'tests/machines/image', 'tests/releases.txt') }}

      - if: env.IS_DEEP != 'true'
        run: .ci/run
      - if: env.IS_DEEP == 'true'
        run: .ci/run deep

      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs
          path: target/ci

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: cargo install --locked --debug --version 0.22.3 cargo-deny
      - run: cargo deny --workspace --config .ci/deny.toml check advisories
      - run: >-
          cargo deny --manifest-path mount/csi/Cargo.toml --config .ci/deny.toml check advisories

  # Keeps the files as an artifact of the run. It publishes nothing.
  packages:
    if: github.ref_type == 'tag'
    needs: [ci, advisories]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: rust:1.100-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false

      - name: Prepare the container
        run: |
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -qq
          apt-get install -qq --no-install-recommends python3-pip
          cargo install --locked cargo-generate-rpm

      - name: Check that the tag names the version
        run: test "$GITHUB_REF_NAME" = "v$(cargo pkgid -p dfs | sed 's/.*[#@]//')"

      - run: examples/deploy/package/build
      - run: examples/deploy/package/build-wheel
      - run: tests/python/run

      - uses: actions/upload-artifact@v7
        with:
          name: dfs-${{ github.ref_name }}
          if-no-files-found: error
          path: |
            target/package/*.tar.xz
            target/package/*.deb
            target/package/*.rpm
            target/wheel/*.whl
