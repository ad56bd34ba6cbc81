# Publishes the images and the chart to the owner's GitHub container registry, and the wheels as a GitHub release.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

defaults:
  run:
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: python3 scripts/check_version.py "$GITHUB_REF_NAME"

  ci:
    needs: version
    permissions:
      contents: read
    uses: ./.github/workflows/ci.yaml

  wheels:
    needs: version
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    permissions:
      contents: read
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        python: ["3.11", "3.12"] # The second wheel also serves all later versions.
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: ${{ matrix.python }}
      - run: scripts/install-system-packages libibverbs-dev libxxhash-dev
      - name: Install micromamba, which fetches the wheel's compiler
        run: |
          docker run --rm --entrypoint cat docker.io/mambaorg/micromamba:2 /bin/micromamba >"$RUNNER_TEMP/micromamba"
          sudo install "$RUNNER_TEMP/micromamba" /usr/local/bin/
      - run: scripts/build-wheel python dist
      - name: Load the wheel's core
        run: |
          pip install dist/*.whl
          python -I -c 'from kvferry.transfer.native.verbs import require_core; require_core()'
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: wheel-${{ runner.arch }}-${{ matrix.python }}
          path: dist/*.whl
          if-no-files-found: error

  images:
    needs: [ci, wheels]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: read
      packages: write
    strategy:
      fail-fast: false
      matrix:
        targets: [router daemon worker, vllm, sglang] # Each engine image needs most of a runner's disk.
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Make room for the base images
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup /opt/hostedtoolcache
      - name: Log in
        env:
          TOKEN: ${{ github.token }}
        run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
      - name: Build and push
        env:
          TARGETS: ${{ matrix.targets }}
        run: |
          export REGISTRY=ghcr.io/${GITHUB_REPOSITORY_OWNER,,} TAG=${GITHUB_REF_NAME#v}
          docker/build.sh --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"

  chart:
    needs: images
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: helm package docker/chart --destination dist
      - name: Push
        env:
          TOKEN: ${{ github.token }}
        run: |
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm push dist/kvferry-*.tgz "oci://ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts"

  release:
    needs: chart
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          pattern: wheel-*
          merge-multiple: true
          path: dist
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          options=(--repo "$GITHUB_REPOSITORY" --verify-tag)
          [[ $GITHUB_REF_NAME =~ ^v[0-9.]+$ ]] || options+=(--prerelease)
          changes=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md
          gh release create "$GITHUB_REF_NAME" dist/*.whl "${options[@]}" --notes "See the [changelog]($changes)."
