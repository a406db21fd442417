# A hosted job ends after six hours. The next run continues from the record, build/nightly.json.
name: Nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency: nightly # Of two simultaneous runs, only one's results would stay in the record.

jobs:
  nightly:
    timeout-minutes: 360
    runs-on: ubuntu-24.04
    container:
      image: buildpack-deps:bookworm
      # The tests create namespaces, control groups and loop devices, and leave orphans to reap.
      options: --privileged --cgroupns=host --init
      volumes:
        - /dev:/dev
        - /lib/modules:/lib/modules:ro
        - /tmp
    env:
      # The checkout belongs to the runner's user, so git would refuse to read it as root.
      GIT_CONFIG_COUNT: "1"
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          fetch-depth: 0 # The selection of suites and the upgrade tests need the history.
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
          generate-run-shell: false
      - uses: actions/cache/restore@cdf6c1fa76f9f475f3d7449005a359c84ca0f306 # v5.0.3
        with:
          path: build/nightly.json
          key: nightly-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: nightly-
      - run: make test-nightly
        timeout-minutes: 340 # This leaves time to save the record.
      - if: always()
        uses: actions/cache/save@cdf6c1fa76f9f475f3d7449005a359c84ca0f306 # v5.0.3
        with:
          path: build/nightly.json
          key: nightly-${{ github.run_id }}-${{ github.run_attempt }}
      - if: always()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: nightly-${{ github.run_attempt }}
          path: |
            build/nightly.json
            build/nightly
