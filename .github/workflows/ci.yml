# Only calls the groups of .ci/run, and the script that builds a release. Both also run on any Debian machine.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        groups:
          - lint clippy doc aarch64
          - tests system
          - clients packages containers
          - drills simulator
          - soak partial-failures
          - upgrade objects mounts
          - kernels power-cuts nfs hard-disks
          - kubernetes
          - overload install
    container:
      image: rust:1.100-bookworm
      # The tests mount file systems, and create loop devices and namespaces.
      options: --privileged --init --volume /dev:/dev --volume /tmp
    steps:
      - uses: actions/checkout@v4
        with:
          # The last release is built from its commit.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.groups }}
      - run: rustup component add clippy rustfmt
      - run: bash .ci/run ${{ matrix.groups }}

  release:
    if: github.ref_type == 'tag'
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: write
    # The binary needs the glibc of the system on which it is built.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: apt-get update -q && apt-get install -q -y gh python3-venv
      - run: ops/packages/release.sh --tag "$GITHUB_REF_NAME" target/dist/release
      - run: gh release create "$GITHUB_REF_NAME" --draft --repo "$GITHUB_REPOSITORY" target/dist/release/*
        env:
          GH_TOKEN: ${{ github.token }}
