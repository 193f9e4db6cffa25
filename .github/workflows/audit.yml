name: Audit

# An advisory can be published at any time, so this also runs on a daily schedule.
on:
  schedule:
    - cron: "41 5 * * *"
  pull_request:
    paths: [Cargo.lock, deny.toml]
  workflow_dispatch:
  # A release waits for this workflow.
  workflow_call:

permissions:
  contents: read

jobs:
  audit:
    name: make audit
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
        with:
          cache-key: audit
      - run: make audit
