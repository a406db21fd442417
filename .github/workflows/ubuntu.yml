# The package is built on Debian 12, as for a release, and installed on Ubuntu.
name: Ubuntu

on:
  schedule:
    - cron: "13 4 * * 1"
  pull_request:
    paths: ["packaging/**", "systemd/**", constraints.txt, pyproject.toml]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    timeout-minutes: 30
    runs-on: ubuntu-24.04
    container: buildpack-deps:bookworm
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - run: make deb
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: package
          path: build/hamgr_*.deb

  install:
    needs: build
    timeout-minutes: 30
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        # The runner itself is Ubuntu 24.04 with systemd. The container of 26.04 has no systemd
        # running, so no cluster is formed there.
        container: ["", "buildpack-deps:resolute"]
    container: ${{ matrix.container }}
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: package
          path: build
      - run: make test-installation
