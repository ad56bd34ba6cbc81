# A single-host cluster: a router, Redis as the directory, and one prefill and one decode worker, each with a sidecar daemon.
#
#   docker compose --file docker/compose.yaml up --build --detach --wait
#   curl http://127.0.0.1:8000/v1/completions -H 'content-type: application/json' \
#     -d '{"model": "SmolLM2-135M-Instruct", "prompt": "The capital of France is", "max_tokens": 16}'
#
# The environment variables BASE and TORCH_INDEX are passed to docker/Dockerfile as build arguments.
#
# A worker connects to its daemon over Unix sockets in the `run` volume and receives the shared-memory pool as a file
# descriptor. Because both daemons mount that volume, they transfer KV over shared memory. With a separate volume for each
# daemon and its worker, they use TCP.

x-service: &service
  user: kvferry
  init: true
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: [/tmp]
  restart: unless-stopped
  stop_grace_period: 30s

x-build: &build
  context: ..
  dockerfile: docker/Dockerfile
  args: &args
    BASE: ${BASE:-debian:bookworm-slim}

x-daemon: &daemon
  <<: *service
  image: kvferry-daemon
  build: {<<: *build, target: daemon}
  volumes: ["run:/run/kvferry"]
  depends_on:
    redis: {condition: service_healthy}

x-worker: &worker
  <<: *service
  image: kvferry-worker
  build: {<<: *build, target: worker, args: {<<: *args, TORCH_INDEX: "${TORCH_INDEX-https://download.pytorch.org/whl/cpu}"}}
  volumes: ["run:/run/kvferry", "models:/var/lib/kvferry/models"]

services:
  redis:
    image: redis:7-alpine
    command: [redis-server, --save, "", --appendonly, "no"] # no persistence: daemons register again after a restart
    user: redis
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    restart: unless-stopped
    healthcheck: {test: [CMD, redis-cli, ping], interval: 2s, timeout: 2s, retries: 15}

  router:
    <<: *service
    image: kvferry-router
    build: {<<: *build, target: router}
    command: [--directory, "redis://redis:6379"]
    ports: ["127.0.0.1:8000:8000"]
    volumes: ["models:/var/lib/kvferry/models:ro"] # the router loads the tokenizer from the workers' model directory
    depends_on:
      redis: {condition: service_healthy}
    healthcheck: # check readiness, so that `up --wait` returns only once requests can be served
      test: [CMD, python, /usr/local/lib/kvferry/healthcheck.py, "http://127.0.0.1:8000/ready"]
      interval: 5s
      timeout: 10s
      start_period: 180s

  prefill-daemon:
    <<: *daemon
    command:
      - --node=prefill-0
      - --socket-dir=/run/kvferry/prefill-0
      - --directory=redis://redis:6379
      - --advertise=prefill-daemon:7100
      - --data-advertise=prefill-daemon:7200
  prefill-worker:
    <<: *worker
    command: [--role=prefill, --socket-dir=/run/kvferry/prefill-0, "--advertise=prefill-worker:7300"]
    depends_on:
      prefill-daemon: {condition: service_healthy}

  decode-daemon:
    <<: *daemon
    command:
      - --node=decode-0
      - --socket-dir=/run/kvferry/decode-0
      - --directory=redis://redis:6379
      - --advertise=decode-daemon:7100
      - --data-advertise=decode-daemon:7200
  decode-worker:
    <<: *worker
    command: [--role=decode, --socket-dir=/run/kvferry/decode-0, "--advertise=decode-worker:7300"]
    depends_on:
      decode-daemon: {condition: service_healthy}

volumes:
  run:
  models:
