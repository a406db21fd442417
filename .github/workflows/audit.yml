# Advisories appear without a change of the repository, so the audit also runs on a schedule.
name: Dependency audit

on:
  schedule:
    - cron: "43 5 * * *"
  pull_request:
    paths: [constraints.txt]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  audit:
    timeout-minutes: 20
    runs-on: ubuntu-24.04
    container: buildpack-deps:bookworm
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - run: make audit
