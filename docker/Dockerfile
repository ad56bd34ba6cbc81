# The build targets are router, daemon and worker. docker/build.sh builds all three with the repository root as the context.
# BASE can be any Debian or Ubuntu image that provides Python 3.11 or newer as python3.
ARG BASE=debian:bookworm-slim

FROM ${BASE} AS python
RUN apt-get update \
 && apt-get install --yes --no-install-recommends ca-certificates python3 python3-pyverbs \
 && rm -rf /var/lib/apt/lists/*
# Create the socket and model directories here so that volumes mounted on them inherit their owner.
RUN useradd --system --uid 10001 --user-group --home-dir /var/lib/kvferry --create-home --shell /usr/sbin/nologin kvferry \
 && install --directory --owner kvferry --group kvferry --mode 0750 /run/kvferry /var/lib/kvferry/models
COPY docker/healthcheck.py /usr/local/lib/kvferry/healthcheck.py
ENV PATH=/opt/kvferry/bin:/usr/local/bin:/usr/bin:/bin \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    HF_HOME=/var/lib/kvferry/models

# Only the build stages contain a compiler. The build fails if the native core does not compile.
FROM python AS build
ENV KVFERRY_REQUIRE_CORE=1
RUN apt-get update \
 && apt-get install --yes --no-install-recommends g++ libibverbs-dev libxxhash-dev python3-dev python3-venv \
 && rm -rf /var/lib/apt/lists/*
RUN python3 -m venv /opt/kvferry
WORKDIR /src
COPY pyproject.toml setup.py constraints.txt README.md LICENSE ./
COPY kvferry kvferry
COPY proto proto
COPY kvstore kvstore
COPY transfer transfer
COPY router router
COPY workers workers
RUN /opt/kvferry/bin/pip wheel --no-cache-dir --no-deps --wheel-dir /dist .

FROM build AS build-router
RUN /opt/kvferry/bin/pip install --no-cache-dir --constraint constraints.txt "$(ls /dist/kvferry-*.whl)[router,redis]"

FROM build AS build-daemon
RUN /opt/kvferry/bin/pip install --no-cache-dir --constraint constraints.txt "$(ls /dist/kvferry-*.whl)[redis,object]"

FROM build AS build-worker
# The default is a CPU build of torch. Pass a CUDA index, or an empty value to use pip's configured index.
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
RUN /opt/kvferry/bin/pip install --no-cache-dir --no-deps ${TORCH_INDEX:+--index-url "${TORCH_INDEX}"} "$(grep '^torch==' constraints.txt)"
RUN /opt/kvferry/bin/pip install --no-cache-dir --constraint constraints.txt "$(ls /dist/kvferry-*.whl)[worker]"

FROM python AS router
COPY --from=build-router /opt/kvferry /opt/kvferry
USER kvferry
EXPOSE 8000
HEALTHCHECK --interval=5s --timeout=10s --start-period=60s CMD ["python", "/usr/local/lib/kvferry/healthcheck.py", "http://127.0.0.1:8000/health"]
ENTRYPOINT ["kvferry", "router", "--host", "0.0.0.0"]

FROM python AS daemon
COPY --from=build-daemon /opt/kvferry /opt/kvferry
USER kvferry
EXPOSE 7100 7200
HEALTHCHECK --interval=5s --timeout=10s --start-period=30s CMD ["python", "/usr/local/lib/kvferry/healthcheck.py", "127.0.0.1:7100"]
ENTRYPOINT ["kvferry", "daemon", "--listen", "0.0.0.0:7100", "--data-listen", "0.0.0.0:7200"]

FROM python AS worker
COPY --from=build-worker /opt/kvferry /opt/kvferry
USER kvferry
EXPOSE 7300
HEALTHCHECK --interval=5s --timeout=10s --start-period=120s CMD ["python", "/usr/local/lib/kvferry/healthcheck.py", "127.0.0.1:7300"]
ENTRYPOINT ["kvferry", "worker", "--listen", "0.0.0.0:7300"]
