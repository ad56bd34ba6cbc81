#!/usr/bin/env bash
# Builds the images kvferry-TARGET with Docker, or with Buildah if Docker is not running.
#
#   docker/build.sh [BUILD OPTION...]
#   REGISTRY=registry.example.com/llm TAG=1 TARGETS='router daemon vllm' docker/build.sh
#   docker/build.sh --build-arg BASE=docker.io/library/ubuntu:24.04
#   docker/build.sh --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cu128
#
# TAG sets the image tag (default: latest). TARGETS selects the images (default: router daemon worker).
# With REGISTRY, the images are named REGISTRY/kvferry-TARGET and pushed. BUILDER=buildah selects Buildah even if Docker is running.
set -euo pipefail
cd "$(dirname "$0")/.."

if [[ ${BUILDER:-} != buildah ]] && docker info >/dev/null 2>&1; then
  build=(docker build)
elif command -v buildah >/dev/null; then
  # The default OCI format would drop the HEALTHCHECK instructions.
  build=(buildah build --format docker)
else
  echo 'Building images needs a running Docker engine or Buildah. On Debian and Ubuntu: apt-get install buildah' >&2
  exit 2
fi

# The build context has no Git history. Without this argument, the version follows from the files alone.
if version=$(python3 scripts/version.py 2>/dev/null); then
  build+=(--build-arg "KVFERRY_BUILD_VERSION=$version")
else
  echo 'The version of the images will not name the commit, because that needs python3 3.11 or newer.' >&2
fi

for target in ${TARGETS:-router daemon worker}; do
  image=${REGISTRY:+${REGISTRY%/}/}kvferry-$target:${TAG:-latest}
  "${build[@]}" --file docker/Dockerfile --target "$target" --tag "$image" "$@" .
  if [[ -n ${REGISTRY:-} ]]; then "${build[0]}" push "$image"; fi
done
