name: Nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  # One machine needs much longer for all suites than the six hours that a job may take.
  suites:
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - part: lints-and-models
            suites: clippy,rustdoc,dependencies,javascript,recovery-model,models,fuzz
          - part: simulator
            suites: simulator
          - part: faults
            suites: faults,jepsen-like
          - part: volumes
            suites: volumes,vault,monitoring,csi
          - part: backups
            suites: backups,safety
          - part: hosts
            suites: hosts,release
          - part: upgrades
            suites: upgrade,soak
          - part: guests
            suites: guests,shares
          - part: files
            suites: files
          - part: adoption
            suites: adoption,zfs
          - part: partial
            suites: partial
          - part: site
            suites: site
          - part: clean-room
            suites: clean-room
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The suites need root on Debian 12, with io_uring, FUSE, loop devices and network namespaces. Booted hosts
    # need a cgroup hierarchy that they may write to, and overlay mounts need a file system that is not one itself.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        - /dev:/dev
        - /mnt/tmp:/tmp
        - /mnt/var-tmp:/var/tmp
        - /mnt/cache:/var/cache/blockd-hosts
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrades start from the previous release, which is built from its commit.
          fetch-depth: 0
      - name: Prepare the container
        run: |
          chmod 1777 /tmp /var/tmp
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
          apt-get update -q
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
      - uses: Swatinem/rust-cache@v2
        with:
          cache-on-failure: true
      # A rare failure of a fault test may be a rare loss of data, so nothing is repeated.
      - run: cargo xtask verify --suite ${{ matrix.suites }}
        # This leaves time to upload the logs.
        timeout-minutes: 340
      # A run that is cancelled or out of time needs its logs too, and a later attempt must not replace them.
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.part }}-${{ github.run_attempt }}
          path: target/verify
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: part-${{ matrix.part }}-${{ github.run_attempt }}
          path: target/verify/results.json

  # This job merges the results of every attempt, so a test stays failed if its job is run again and passes.
  all:
    needs: suites
    if: ${{ !cancelled() }}
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/download-artifact@v4
        with:
          pattern: part-*
          path: target/parts
      - run: cargo xtask verify --merge target/parts/*/results.json
      - if: always()
        run: cargo xtask verify --list | sed 's/^/    /' >>"$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@v4
        with:
          name: results
          path: target/verify/results.json

  arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 90
    # If this job fails, a release is published for amd64 alone.
    continue-on-error: true
    # The demo needs io_uring.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    # There is no cache, because a release publishes these files.
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: cargo install --locked mdbook@0.5.2
      - run: cargo xtask package
      - name: Kill a node under load, with the packaged programs
        run: |
          tar -xf target/package/blockd_*_arm64.tar.gz -C /opt
          cd /opt/blockd-*
          ./blockctl demo
      - uses: actions/upload-artifact@v4
        with:
          name: arm64
          path: target/package/*_arm64.*

  # An advisory can appear without any change to the source, so it must not fail a pull request.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
