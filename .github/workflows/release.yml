# Builds every package from a tag, and attaches them to a draft release. It uploads nothing to a
# registry. See .github/PUBLISHING.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  # A rehearsal, which creates no draft.
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    outputs:
      version: ${{ steps.read.outputs.version }}
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - id: read
        name: Compare the tag with Cargo.toml
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          if [ "$GITHUB_REF_TYPE" = tag ] && [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but Cargo.toml has version $version."
            exit 1
          fi
          echo "version=$version" >>"$GITHUB_OUTPUT"

  tests:
    needs: version
    uses: ./.github/workflows/ci.yml

  # The job above tests a build with test hooks. This one tests a build like the published one.
  release-tests:
    needs: version
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --cgroupns=host
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: mamba-org/setup-micromamba@v3
      - run: .ci/run --slow release

  sdks:
    needs: version
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: actions/setup-python@v7
        with: {python-version: "3.15"}
      - uses: actions/setup-node@v7
        with: {node-version: 26}
      - run: tools/release python-sdk typescript-sdk
      - uses: actions/upload-artifact@v7
        with:
          name: sdks
          path: target/packages

  server:
    needs: [version, sdks]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 150
    # This system's glibc determines where the binaries run.
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: mamba-org/setup-micromamba@v3
      - run: apt-get update && apt-get install -y --no-install-recommends jq patchelf python3-venv
      - run: tools/release tarball deb wheel
        env:
          DEBFULLNAME: ${{ vars.DEBFULLNAME }}
          DEBEMAIL: ${{ vars.DEBEMAIL }}
      - uses: actions/download-artifact@v8
        with:
          name: sdks
          path: target/sdks
      - name: Install the wheels and run a node
        run: |
          . tools/internal/toolchains.sh
          require_python
          python3 tests/it/third_party/wheels.py target/packages/*.whl target/sdks/*.whl
      - name: Write the SBOM of the crates and of RocksDB's libraries
        run: |
          tools/internal/install-tool syft
          mkdir target/sbom
          cp Cargo.lock target/sbom
          if [ -s .cargo/prebuilt-rocksdb.toml ]; then
            cp -r ~/.cache/distributed-rate-limiter/rocksdb-*/conda-meta target/sbom
          fi
          target/tools/bin/syft dir:target/sbom --source-name ratelimit --source-version "$VERSION" \
            --output "spdx-json=target/packages/ratelimit-$VERSION-linux-$(uname -m).spdx.json"
        env:
          VERSION: ${{ needs.version.outputs.version }}
      - uses: actions/upload-artifact@v7
        with:
          name: server-${{ runner.arch }}
          path: target/packages

  image:
    needs: [version, server]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    env:
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: actions/download-artifact@v8
        with:
          name: server-${{ runner.arch }}
          path: target/packages
      - run: tools/build-image target/packages/ratelimit-*.tar.gz "ratelimit:$VERSION"
      - name: Run a node
        run: |
          docker run --detach --name node --publish 127.0.0.1:7480:7480 "ratelimit:$VERSION"
          trap 'docker logs node' EXIT
          curl --fail --retry 60 --retry-delay 1 --retry-all-errors http://127.0.0.1:7480/readyz
      - run: docker save "ratelimit:$VERSION" | gzip >"image-$VERSION-linux-$(uname -m).tar.gz"
      - uses: mamba-org/setup-micromamba@v3
      # The tarball's SBOM lists the crates and the libraries that the image gets from it.
      - name: Write the SBOM of the image's Debian packages
        run: |
          tools/internal/install-tool syft
          target/tools/bin/syft "docker:ratelimit:$VERSION" \
            --output "spdx-json=image-$VERSION-linux-$(uname -m).spdx.json"
      - uses: actions/upload-artifact@v7
        with:
          name: image-${{ runner.arch }}
          path: image-*

  draft:
    if: github.event_name == 'push'
    needs: [tests, release-tests, sdks, server, image]
    runs-on: ubuntu-24.04
    permissions:
      attestations: write
      contents: write
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          merge-multiple: true
      - name: List the checksums of all jobs' files
        run: |
          rm SHA256SUMS
          files=(*)
          sha256sum "${files[@]}" >SHA256SUMS
      - uses: actions/attest-build-provenance@v4
        with:
          subject-checksums: SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes ./*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
