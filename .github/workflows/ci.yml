name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

jobs:
  verify:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # The tests need io_uring, FUSE and network namespaces.
    container:
      image: rust:1.95-bookworm
      options: --privileged
    steps:
      - uses: actions/checkout@v4
      - run: rustup component add clippy rustfmt
      - run: .ci/run

  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # A package that is built on Debian 12 installs on Debian 12 and 13.
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: cargo xtask package --output packages/current
      - run: cargo xtask package --next-version --output packages/next
      - uses: actions/upload-artifact@v4
        with:
          name: blockd-deb
          path: packages/current
      - uses: actions/upload-artifact@v4
        with:
          name: test-only-next-version
          path: packages/next
          retention-days: 1

  hosts:
    needs: package
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: packages
      - run: sudo apt-get update && sudo apt-get install -y debian-archive-keyring
      - run: >-
          sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" cargo xtask hosts
          --package packages/blockd-deb/blockd_*.deb --next-package packages/test-only-next-version/blockd_*.deb
