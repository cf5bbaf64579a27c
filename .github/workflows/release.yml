# This workflow needs no settings. docs/internals/compatibility.md#making-a-release describes the optional ones.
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
    permissions:
      contents: read
      pages: read
    outputs:
      site: ${{ steps.site.outputs.url }}
    env:
      GH_REPO: ${{ github.repository }}
    # A package that is built on Debian 12 installs on Debian 12 and 13. mmdebstrap mounts file systems.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    # There is no cache, so that a release is built from nothing but its source.
    steps:
      - uses: actions/checkout@v4
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -q
          apt-get install -q -y gh
          mkdir -p target/include
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/download-artifact@v4
        with:
          name: results
          path: target/verify
      # Unlike a name, a pattern may match nothing, as it does if the job for arm64 has failed.
      - uses: actions/download-artifact@v4
        with:
          pattern: arm64
          merge-multiple: true
          path: target/include
      - name: Import the signing key, if there is one
        id: key
        env:
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}
        run: |
          if [ -z "$SIGNING_KEY" ]; then
            echo "::notice::The secret SIGNING_KEY is not set, so this release is unsigned and has no APT repository."
            exit 0
          fi
          gpg --batch --import <<<"$SIGNING_KEY"
          fingerprint=$(gpg --list-secret-keys --with-colons | awk -F: '$1 == "fpr" && !seen++ { print $10 }')
          echo "fingerprint=${fingerprint:?SIGNING_KEY contains no secret key}" >>"$GITHUB_OUTPUT"
      - name: Ask for the address of GitHub Pages
        id: site
        if: steps.key.outputs.fingerprint
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          if url=$(gh api "repos/$GH_REPO/pages" --jq .html_url); then
            echo "url=$url" >>"$GITHUB_OUTPUT"
          else
            echo "::notice::GitHub Pages is not available, so the site is only attached to the release."
          fi
      # These files are about to be signed again, so they must still be what was signed before.
      - name: Fetch and check the packages and charts of the last five signed releases
        if: steps.key.outputs.fingerprint
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          signed='map(select((.draft | not) and any(.assets[]; .name == "SHA256SUMS.asc")))'
          tags=$(gh api "repos/$GH_REPO/releases" --jq "$signed | .[:5][].tag_name")
          for tag in $tags; do
            cd "$(mktemp -d)"
            gh release download "$tag" --pattern '*.deb' --pattern '*.tgz' --pattern 'SHA256SUMS*'
            gpg --batch --verify SHA256SUMS.asc SHA256SUMS
            for file in *.deb *.tgz; do
              grep -Fx "$(sha256sum -- "$file")" SHA256SUMS
              mv -- "$file" "$GITHUB_WORKSPACE/target/include"
            done
          done
      - run: cargo xtask release --final --include target/include
        env:
          BLOCKD_SIGNING_KEY: ${{ steps.key.outputs.fingerprint }}
          BLOCKD_SITE: ${{ steps.site.outputs.url }}
      - uses: actions/upload-artifact@v4
        with:
          name: files
          path: target/publish/files
      - if: steps.site.outputs.url
        uses: actions/upload-pages-artifact@v3
        with:
          path: target/publish/site

  # The following jobs are independent. A registry or a site that refuses an upload must not hold back the release.
  release:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: files
          path: files
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --title "blockd ${GITHUB_REF_NAME#v}" --notes-file files/NOTES.md files/*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}

  image:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: files
          path: files
      - name: Push the image
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          image=$(docker load --quiet --input files/blockd-csi_*.tar | sed -n 's/^Loaded image: //p')
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker push "$image"

  site:
    needs: build
    if: needs.build.outputs.site
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: github-pages
    permissions:
      id-token: write
      pages: write
    steps:
      - uses: actions/deploy-pages@v4
