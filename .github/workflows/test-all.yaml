# Runs the suites that CI leaves out too. Each group has its own runner, because together they exceed a runner's time and disk.
name: All tests

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: test-all

jobs:
  suites:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        group: [core, faults, vllm, sglang, stacks, deploy]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0 # The compatibility tests run released commits.
          persist-credentials: false
      - name: Make room for the engines' environments
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup /opt/hostedtoolcache
      # Many suites create namespaces, which needs root.
      - run: sudo env RUNLEVEL=1 make test-all GROUP=${{ matrix.group }} SEEDS=2000
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        if: ${{ failure() }}
        with:
          name: logs-${{ matrix.group }}-${{ github.run_attempt }}
          path: build/test-all/
          retention-days: 14

  # A release can keep every name that kvferry checks and still behave differently, which only the tokens show.
  newest-engines:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        engine: [vllm, sglang]
        include:
          - engine: vllm
            release: VLLM=latest
          - engine: sglang
            release: SGLANG=latest
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0 # The compatibility tests run released commits.
          persist-credentials: false
      - name: Make room for the engines' environments
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup /opt/hostedtoolcache
      - run: sudo env RUNLEVEL=1 make test-${{ matrix.engine }} ${{ matrix.release }}
