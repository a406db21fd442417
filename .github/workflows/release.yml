# This builds a release and publishes nothing. See "Releases" in docs/developer/ci.md.
name: Release

on: workflow_dispatch

permissions:
  contents: read

jobs:
  # pip runs the build scripts of third parties, so this machine never gets the key.
  build:
    timeout-minutes: 40
    runs-on: ubuntu-24.04
    container: buildpack-deps:bookworm
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - run: make release
        env:
          KEY: none
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: unsigned
          path: build/release

  sign:
    needs: build
    timeout-minutes: 10
    runs-on: ubuntu-24.04
    environment: release
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: unsigned
          path: build/release
      - run: make sign-release
        env:
          HAMGR_SIGNING_KEY: ${{ secrets.HAMGR_SIGNING_KEY }}
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: release
          path: build/release
