name: CI

on:
  push:
    branches: [main]
  pull_request:
  merge_group:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_TERM_COLOR: always

jobs:
  make:
    name: make ${{ matrix.run }}
    strategy:
      fail-fast: false
      matrix:
        run:
          - test
          - test SERVER=bucket
          - test SERVER=etcd
          - test SERVER=kubernetes
          - test SERVER=postgres
          - test SERVER=redis
          - test SERVER=redlock
          - test SERVER=zookeeper
          - test CLIENT=go
          - test CLIENT=java
          - test CLIENT=python
          - test CLIENT=rust
          - test CLIENT=typescript
          - lint
          - bench CASE=quick
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # A plain Debian, which the README says is sufficient. rust-toolchain.toml selects the compiler.
    container:
      image: rust:1.100-bookworm
      # The tests create namespaces, mounts and cgroups, and keep data in /dev/shm.
      # Patroni's restart hangs unless an init process reaps orphans.
      options: --init --privileged --cgroupns=host --shm-size=2g
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
        with:
          # The test jobs compile the same dependencies.
          cache-key: ${{ startsWith(matrix.run, 'test') && 'test' || matrix.run }}
      - run: make ${{ matrix.run }}
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        if: failure()
        with:
          name: logs-${{ strategy.job-index }}
          # The full test output, the nemesis histories, and the logs of the test cluster.
          path: |
            target/test.log
            target/tmp/nemesis/
            target/cluster/test/run/log/
          if-no-files-found: ignore

  # The bank without and with a lock, on two nodes. This needs the runner's own Docker.
  kind:
    name: make kind-test
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
        with:
          cache-key: kind
      - run: make kind-test ARGS='bank::'

  macos:
    name: macOS
    uses: ./.github/workflows/macos.yml

  commits:
    if: github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          # Fetch all commits of the pull request.
          fetch-depth: 0
          persist-credentials: false
      - run: scripts/lint-commits "$BASE..$HEAD"
        env:
          BASE: ${{ github.event.pull_request.base.sha }}
          HEAD: ${{ github.event.pull_request.head.sha }}
