name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

# The jobs do not depend on each other, so they run in parallel.
jobs:
  verify:
    runs-on: ubuntu-24.04
    # Without a cache, it takes 53 minutes on two cores.
    timeout-minutes: 90
    # The tests need io_uring, FUSE and network namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged
      # Loop devices appear only in the host's /dev.
      volumes:
        - /dev:/dev
    steps:
      - uses: actions/checkout@v4
      - run: rustup component add clippy rustfmt
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: .ci/run
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ github.run_attempt }}
          path: target/verify

  lints:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: rustup component add clippy
      - run: cargo xtask verify --suite clippy,rustdoc,javascript

  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # A package that is built on Debian 12 installs on Debian 12 and 13.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: cargo install --locked mdbook@0.5.2
      - run: cargo xtask package --output packages
      - uses: actions/upload-artifact@v4
        with:
          name: blockd-deb
          path: packages

  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check bans licenses sources
