# This builds a release and publishes nothing. See "Releases" in CONTRIBUTING.md.
name: Release

on: workflow_dispatch

permissions:
  contents: read

jobs:
  release:
    timeout-minutes: 40
    runs-on: ubuntu-24.04
    container: buildpack-deps:bookworm
    environment: release
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      # pip runs the build scripts of third parties, which must not see the key.
      - run: make deb
      - run: make release
        env:
          HAMGR_SIGNING_KEY: ${{ secrets.HAMGR_SIGNING_KEY }}
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: release
          path: build/release
