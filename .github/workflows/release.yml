# Makes the archives and packages with deploy/release. A tag such as v0.4.0 also gets a draft release with them.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-24.04
    # The client needs a C library at least as new as that of this image.
    container: rust:1-bookworm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Install the cross compiler
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends gcc-aarch64-linux-gnu libc6-dev-arm64-cross python3
          rustup target add aarch64-unknown-linux-gnu
      - run: deploy/release
      - uses: actions/upload-artifact@v6
        with:
          name: linux
          path: target/dist
          if-no-files-found: error

  macos:
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: rustup target add aarch64-apple-darwin x86_64-apple-darwin
      - run: deploy/release
      - uses: actions/upload-artifact@v6
        with:
          name: macos
          path: target/dist
          if-no-files-found: error

  draft:
    if: github.ref_type == 'tag'
    needs: [linux, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          path: parts
      - name: Join the checksums
        run: |
          mkdir dist
          mv parts/*/bellows* dist
          sort -k 2 parts/*/SHA256SUMS >dist/SHA256SUMS
          cd dist
          sha256sum --check SHA256SUMS
          if [ ! -e "bellows-${GITHUB_REF_NAME#v}-linux-amd64.tar.gz" ]; then
            echo "error: the tag $GITHUB_REF_NAME is not the version in Cargo.toml" >&2
            exit 1
          fi
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Bellows ${GITHUB_REF_NAME#v}" --notes "" dist/*
