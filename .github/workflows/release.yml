# docs/internals/compatibility.md#making-a-release describes the settings that this workflow needs.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

concurrency: release

defaults:
  run:
    # Unlike the default, this makes a pipeline fail if any of its commands does.
    shell: bash

jobs:
  verify:
    uses: ./.github/workflows/nightly.yml

  build:
    needs: verify
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    environment: release
    # A package that is built on Debian 12 installs on Debian 12 and 13. mmdebstrap mounts file systems.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    # There is no cache, so that a release is built from nothing but its source.
    steps:
      - uses: actions/checkout@v4
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -q
          apt-get install -q -y gh
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/download-artifact@v4
        with:
          name: results
          path: target/verify
      - uses: actions/download-artifact@v4
        with:
          name: arm64
          path: target/include
      - name: Import the signing key
        env:
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}
        run: gpg --batch --import <<<"$SIGNING_KEY"
      # These files are about to be signed again, so they must still be what was signed before.
      - name: Fetch and check the packages and charts of the last five releases
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          tags=$(gh api "repos/$GH_REPO/releases" --jq 'map(select(.draft | not))[:5][].tag_name')
          for tag in $tags; do
            cd "$(mktemp -d)"
            gh release download "$tag" --pattern '*.deb' --pattern '*.tgz' --pattern 'SHA256SUMS*'
            gpg --batch --verify SHA256SUMS.asc SHA256SUMS
            for file in *.deb *.tgz; do
              grep -Fx "$(sha256sum -- "$file")" SHA256SUMS
              mv -- "$file" "$GITHUB_WORKSPACE/target/include"
            done
          done
      - run: cargo xtask release --final --include target/include/*
      - uses: actions/upload-artifact@v4
        with:
          name: files
          path: target/publish/files
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/publish/site

  # The announcement comes last, when everything that it names exists.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: github-pages
    permissions:
      contents: write
      id-token: write
      packages: write
      pages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: files
          path: files
      - name: Push the image
        run: |
          image=$(docker load --quiet --input files/blockd-csi_*.tar | sed -n 's/^Loaded image: //p')
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker push "$image"
      - uses: actions/deploy-pages@v4
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --title "blockd ${GITHUB_REF_NAME#v}" --notes-file files/NOTES.md files/*
