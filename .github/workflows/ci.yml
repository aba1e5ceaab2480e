# Runs the checks and builds the packages. A tag such as v1.2.3 publishes them as a release.
# This workflow has never run on GitHub: only actionlint has read it.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "17 2 * * *"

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

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: swift:6.3-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: ./dev check all

  packages:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      ARCHITECTURE: ${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # Both targets share one compilation.
      - run: docker build --tag "needletail:$ARCHITECTURE" .
      - run: docker build --target packages --output dist .
      - name: Try the package and the image
        run: |
          sudo apt-get update
          sudo apt-get install -y ./dist/*.deb
          needletail-bench verify --smoke
          docker run --rm --security-opt seccomp=deploy/seccomp.json "needletail:$ARCHITECTURE" --version
      - name: Compare the tag with the program's version
        if: github.ref_type == 'tag'
        run: test "$(needletail --version | sed -n 1p)" = "needletail ${GITHUB_REF_NAME#v}"
      - name: Save the image
        if: github.ref_type == 'tag'
        shell: bash
        run: docker save "needletail:$ARCHITECTURE" | gzip >"dist/needletail-${GITHUB_REF_NAME#v}-image-$ARCHITECTURE.tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: dist/
          if-no-files-found: error

  release:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [check, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v4
      # Both architectures have the clients' packages, and either copy will do.
      - name: Collect the files, with one list of checksums
        run: |
          mkdir dist
          cp arm64/* dist/
          cp amd64/* dist/
          cd dist
          rm SHA256SUMS
          sha256sum -- * >../SHA256SUMS
          mv ../SHA256SUMS .
      - name: Push one image for both architectures
        if: vars.IMAGE_REGISTRY != ''
        env:
          REGISTRY: ${{ vars.IMAGE_REGISTRY }}
        run: |
          image=$REGISTRY/${GH_REPO,,}:${GITHUB_REF_NAME#v}
          docker login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for architecture in amd64 arm64; do
            docker load --input dist/*-image-"$architecture".tar.gz
            docker tag "needletail:$architecture" "$image-$architecture"
            docker push "$image-$architecture"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes "CHANGELOG.md says what is new." dist/*
