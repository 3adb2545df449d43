name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # .ci/run needs root, and Debian's packages, such as User-Mode Linux. This image is Debian 12
    # with cargo on PATH. Its version is fixed, because each release of Rust adds lints.
    container:
      image: rust:1.95-bookworm
      # The tests mount file systems and create namespaces. They also wait for orphaned processes
      # to disappear, which takes an init process.
      options: --privileged --device /dev/fuse --init
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The rolling upgrade builds the last release.
          persist-credentials: false

      # The scripts install Helm and actionlint with it.
      - uses: mamba-org/setup-micromamba@v2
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

      - run: .ci/run
