name: macOS

# The workflows for CI and for a release call this one.
on:
  workflow_call:

permissions:
  contents: read

env:
  CARGO_TERM_COLOR: always

jobs:
  build:
    name: test and package (${{ matrix.architecture }})
    strategy:
      fail-fast: false
      matrix:
        include:
          - architecture: arm64
            runner: macos-15
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Install the compiler of rust-toolchain.toml, and Redis
        run: |
          rustup toolchain install
          brew install redis
      - name: Add the second loopback address that a test uses
        run: sudo ifconfig lo0 alias 127.0.0.2
      # A release starts from no cache, because other runs can write to caches.
      - uses: ./.github/actions/prepare
        if: github.ref_type != 'tag'
        with:
          cache-key: macos
      - run: cargo clippy --locked --all-targets -- -D warnings
      - run: cargo build --locked --bins --examples
      # The other suites need /proc, namespaces, or Debian's servers.
      - name: Run the unit tests
        run: >-
          cargo test --locked --no-fail-fast --lib --bins -p pawl-darwin -p pawl-cli -p pawl-sidecar
      - name: Run pawl against a sidecar
        run: cargo test --locked --test smoke
      - run: scripts/package-macos
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: macos-files-${{ matrix.architecture }}
          path: target/macos-files/
          if-no-files-found: error
