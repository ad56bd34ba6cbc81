# The build targets are router, daemon, vllm, sglang and worker. docker/build.sh builds them from the repository root.
# BASE can be any Debian or Ubuntu image. Without a Python in /usr/local, it gets the distribution's, which must be 3.11 or newer.
ARG BASE=docker.io/library/python:3.14-slim-bookworm
ARG VLLM_IMAGE=docker.io/vllm/vllm-openai:v0.36.0
ARG SGLANG_IMAGE=docker.io/lmsysorg/sglang:v1.0.1
# The engines import it only if they are set to use it. vLLM 0.36 then needs 0.3.6 or newer.
ARG FASTOKENS="fastokens>=0.3.5"
# These two build the wheel for the engine images.
ARG WHEEL_BASE=docker.io/library/python:3.12-slim-bookworm
ARG MICROMAMBA_IMAGE=docker.io/mambaorg/micromamba:2

FROM scratch AS source
COPY pyproject.toml setup.py constraints.txt README.md LICENSE /
COPY scripts/build-wheel scripts/install scripts/install-engine-rdma scripts/install-pyverbs scripts/install-tool scripts/version.py /scripts/
COPY kvferry /kvferry
COPY proto /proto
COPY kvstore /kvstore
COPY transfer /transfer
COPY router /router
COPY workers /workers

FROM ${BASE} AS python
RUN apt-get update \
 && apt-get install --yes --no-install-recommends ca-certificates libibverbs1 librdmacm1 \
 && { [ -x /usr/local/bin/python3 ] || apt-get install --yes --no-install-recommends python3 python3-pyverbs; } \
 && rm -rf /var/lib/apt/lists/*
# Create the socket and model directories here so that volumes mounted on them inherit their owner.
RUN groupadd --gid 10001 kvferry \
 && useradd --uid 10001 --gid 10001 --home-dir /var/lib/kvferry --create-home --shell /usr/sbin/nologin kvferry \
 && install --directory --owner kvferry --group kvferry --mode 0750 /run/kvferry /var/lib/kvferry/models
COPY docker/healthcheck.py /usr/local/lib/kvferry/healthcheck.py
ENV PATH=/opt/kvferry/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    HF_HOME=/var/lib/kvferry/models

# Only the build stages contain a compiler. The build fails if the native core does not compile.
FROM python AS build
RUN apt-get update \
 && apt-get install --yes --no-install-recommends g++ libibverbs-dev libxxhash-dev \
 && { [ -x /usr/local/bin/python3 ] || apt-get install --yes --no-install-recommends python3-dev python3-venv; } \
 && rm -rf /var/lib/apt/lists/*
RUN python3 -m venv /opt/kvferry
WORKDIR /src
COPY --from=source / ./
ARG KVFERRY_BUILD_VERSION
RUN /opt/kvferry/bin/pip wheel --no-cache-dir --no-deps --wheel-dir /dist .

FROM build AS build-router
RUN /opt/kvferry/bin/pip install --no-cache-dir --constraint constraints.txt "$(ls /dist/kvferry-*.whl)[router,redis,otel]"

FROM build AS build-daemon
RUN /opt/kvferry/bin/pip install --no-cache-dir --constraint constraints.txt "$(ls /dist/kvferry-*.whl)[redis,object,otel]"
RUN scripts/install-pyverbs /opt/kvferry/bin/python

FROM build AS build-worker
# The default is a CPU build of torch. Pass a CUDA index, or an empty value to use pip's configured index.
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
RUN /opt/kvferry/bin/pip install --no-cache-dir --no-deps ${TORCH_INDEX:+--index-url "${TORCH_INDEX}"} "$(grep '^torch==' constraints.txt)"
RUN /opt/kvferry/bin/pip install --no-cache-dir --constraint constraints.txt "$(ls /dist/kvferry-*.whl)[worker,otel]"

FROM ${MICROMAMBA_IMAGE} AS micromamba

# The wheel for engine images. It needs Python 3.12 or newer and glibc 2.28 or newer.
FROM ${WHEEL_BASE} AS build-wheel
RUN apt-get update \
 && apt-get install --yes --no-install-recommends libibverbs-dev libxxhash-dev \
 && rm -rf /var/lib/apt/lists/*
COPY --from=micromamba /bin/micromamba /usr/local/bin/
COPY --from=source / /src/
ARG KVFERRY_BUILD_VERSION
RUN /src/scripts/build-wheel python3 /dist

# vLLM with the connector. It keeps the base image's user and entry point, and also runs as user 10001.
FROM ${VLLM_IMAGE} AS vllm
ARG FASTOKENS
RUN --mount=from=source,source=/scripts,target=/mnt/scripts /mnt/scripts/install-engine-rdma
RUN --mount=from=build-wheel,source=/dist,target=/dist --mount=from=source,source=/scripts,target=/mnt/scripts \
    /mnt/scripts/install --no-cache-dir --break-system-packages "$(ls /dist/kvferry-*.whl)[redis,object]" "${FASTOKENS}" \
 && python3 -c 'import kvferry.workers.attachment' \
 && python3 -c 'from kvferry.transfer.verbs.binding import choose_binding; print("pyverbs:", choose_binding()[1])' \
 && kvferry drain --help >/dev/null \
 && install --directory --owner 10001 --group 10001 /var/cache/engine

# SGLang with the transfer and HiCache backends, likewise.
FROM ${SGLANG_IMAGE} AS sglang
ARG FASTOKENS
RUN --mount=from=source,source=/scripts,target=/mnt/scripts /mnt/scripts/install-engine-rdma
RUN --mount=from=build-wheel,source=/dist,target=/dist --mount=from=source,source=/scripts,target=/mnt/scripts \
    /mnt/scripts/install --no-cache-dir --break-system-packages "$(ls /dist/kvferry-*.whl)[redis,object]" "${FASTOKENS}" \
 && python3 -c 'import kvferry.workers.client' \
 && python3 -c 'from kvferry.transfer.verbs.binding import choose_binding; print("pyverbs:", choose_binding()[1])' \
 && kvferry drain --help >/dev/null \
 && install --directory --owner 10001 --group 10001 /var/cache/engine

FROM python AS router
# The compose files run this script to fill volumes, which inherit the owner of these directories.
COPY docker/create-secrets.sh /usr/local/lib/kvferry/create-secrets.sh
RUN for name in ca router sidecar admin server keys engine; do install --directory --owner kvferry --group kvferry "/secrets/$name"; done
COPY --from=build-router /opt/kvferry /opt/kvferry
USER 10001
EXPOSE 8000
HEALTHCHECK --interval=5s --timeout=10s --start-period=60s CMD ["python", "/usr/local/lib/kvferry/healthcheck.py", "http://127.0.0.1:8000/health"]
ENTRYPOINT ["kvferry", "router", "--host", "::"]

FROM python AS daemon
# A non-root container loses an added IPC_LOCK capability on exec, unless its entry point has it as a file capability. This copy of
# setpriv has it and passes it on. It grants nothing to a container that was started without the capability.
RUN apt-get update \
 && apt-get install --yes --no-install-recommends ibverbs-providers libcap2-bin \
 && rm -rf /var/lib/apt/lists/* \
 && cp /usr/bin/setpriv /usr/local/bin/setpriv-ipc-lock \
 && setcap cap_ipc_lock=p /usr/local/bin/setpriv-ipc-lock
COPY --from=build-daemon /opt/kvferry /opt/kvferry
USER 10001
EXPOSE 7100 7200
HEALTHCHECK --interval=5s --timeout=10s --start-period=30s CMD ["python", "/usr/local/lib/kvferry/healthcheck.py", "127.0.0.1:7100"]
ENTRYPOINT ["kvferry", "daemon", "--listen", "[::]:7100", "--data-listen", "[::]:7200"]

FROM python AS worker
COPY --from=build-worker /opt/kvferry /opt/kvferry
USER 10001
EXPOSE 7300
HEALTHCHECK --interval=5s --timeout=10s --start-period=120s CMD ["python", "/usr/local/lib/kvferry/healthcheck.py", "tls://127.0.0.1:7300"]
ENTRYPOINT ["kvferry", "worker", "--listen", "[::]:7300"]
