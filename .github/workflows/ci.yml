name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  all:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container: &container
      # An exact version, because warnings are errors and a new Rust release adds lints.
      image: rust:1.100.1-bookworm
      # The scripts install Debian packages, and some tests mount disks and create namespaces.
      # One sets a CPU quota, which needs the controllers of the host's root cgroup.
      options: --privileged --init --cgroupns=host
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: mamba-org/setup-micromamba@v3
      # Caches the dependencies and their builds. The slow jobs use the same ones.
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: tests
          save-if: ${{ github.event_name == 'push' && github.ref == 'refs/heads/main' }}
      - run: .ci/run

  # The README's command, whose build is less optimised than that of the other jobs.
  quick:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container: *container
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: mamba-org/setup-micromamba@v3
      - run: .ci/run --quick
      # As a newcomer runs it: in one process for each crate.
      - run: cargo test --locked

  # This job has never been run. Once it has passed, correct what the manual says about macOS.
  # It runs no lints, so it can use the runner's own version of Rust.
  macos:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: macos-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - run: tools/dev demo
      - name: Send a check over HTTP and over QUIC
        timeout-minutes: 5
        run: |
          tools/dev >dev.log &
          trap 'kill $!' EXIT
          until grep -q Ctrl-C dev.log; do
            kill -0 $!
            sleep 1
          done
          eval "$(grep '^  export ' dev.log)"
          curl --fail-with-body 'http://127.0.0.1:7480/v1/check/demo?key=alice'
          ratelimitctl check demo bob

  # Not for every change, because a new advisory would fail unrelated pull requests.
  advisories:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: mamba-org/setup-micromamba@v3
      - run: tools/internal/install-tool osv-scanner
      - name: Look up the dependencies for Rust, npm, Python and Go
        run: |
          git ls-files '*Cargo.lock' '*package-lock.json' '*requirements*.txt' '*go.mod' |
            xargs target/tools/bin/osv-scanner scan source --config .config/osv-scanner.toml \
              --no-resolve --no-call-analysis go

  slow:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        stage: [cluster, simulation, third-party, sdks, ways-in, manual, mutations, model, chaos, throttled-join, keys, overload, seeds, fuzz, otlp, client, release, upgrade, systemd, install, container, kubernetes, power-cut, arm64, macos, soak]
    runs-on: ubuntu-latest
    # Some stages run tools/build-release, which compiles everything twice.
    timeout-minutes: 150
    container: *container
    steps:
      - uses: actions/checkout@v7
        # The stage `upgrade` builds an earlier commit.
        with: {persist-credentials: false, fetch-depth: 0}
      # In the container, the checkout belongs to another user.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v3
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: tests
          save-if: false
      - run: .ci/run --slow ${{ matrix.stage }}
      - name: Keep the inputs that failed
        if: failure() && matrix.stage == 'fuzz'
        uses: actions/upload-artifact@v7
        with:
          name: fuzz-failures
          path: target/fuzz/*-*
      - name: Keep the samples, the application's record and the logs
        if: always() && matrix.stage == 'soak'
        uses: actions/upload-artifact@v7
        with:
          name: soak
          path: |
            target/test-logs/soak.csv
            target/test-logs/rehearsal
