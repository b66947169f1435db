# Builds the packages of a tag on x86-64 and on Arm, and keeps them as artifacts of the run. It publishes nothing.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { machine: x86_64, os: ubuntu-24.04 }
          - { machine: aarch64, os: ubuntu-24.04-arm }
    runs-on: ${{ matrix.os }}
    timeout-minutes: 120
    # The binary will need this image's glibc, 2.36, or a later one.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: ./.github/actions/debian-tools
      # Its result does not depend on the processor.
      - run: .ci/audit
        if: matrix.machine == 'x86_64'
      - run: deploy/release target/packages
      - name: Check that the binary has the tag's version
        run: target/dist/millpond --version | grep -F "millpond ${GITHUB_REF_NAME#v} ("
      - run: .ci/walk target/dist/millpond
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: millpond-${{ github.ref_name }}-${{ matrix.machine }}
          path: target/packages
          if-no-files-found: error
