# This runs the code of a pull request as root, so it needs a machine that is discarded afterwards.
# See "Hosted workflows" in docs/developer/ci.md before you change the runner.
name: Pull request

on: pull_request

permissions:
  contents: read

concurrency:
  group: pull-request-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    timeout-minutes: 120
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
      - run: .ci/run
        env:
          BASE: ${{ github.event.pull_request.base.sha }}
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: ci-logs-${{ github.run_attempt }}
          path: build/ci
