# Runs the checks and builds the packages. This workflow has never run on GitHub: only actionlint has read it.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: swift:6.3-bookworm
      # The tests use io_uring, mount disks and change their root folder. They also leave orphans for init to collect.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: .ci/run

  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    # The oldest system that the package supports: a build on a newer one would need newer libraries.
    container: swift:6.3-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: ./dev package
      # The log then has the checksums too.
      - run: cat .build/packages/SHA256SUMS
      - uses: actions/upload-artifact@v4
        with:
          name: needletail-linux-x86_64
          path: .build/packages/
          include-hidden-files: true
          if-no-files-found: error
