# A single-host cluster: a router, Redis as the directory, and one prefill and one decode worker, each with a sidecar daemon.
#
#   docker compose --file docker/compose.yaml up --build --detach --wait
#
# The API needs HTTPS and a key, and the services use mutual TLS. docs/deploy/kubernetes.md#images shows how to send a request.
#
# The environment variables BASE and TORCH_INDEX are passed to docker/Dockerfile as build arguments.
#
# A worker connects to its daemon over Unix sockets in the `run` volume and receives the shared-memory pool as a file
# descriptor. Because both daemons mount that volume, they transfer KV over shared memory. With a separate volume for each
# daemon and its worker, they use TCP.

x-service: &service
  user: "10001:10001"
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
    BASE: ${BASE:-docker.io/library/debian:bookworm-slim}

x-member: &member
  KVFERRY_MTLS_DIR: /mtls
  KVFERRY_DIRECTORY: rediss://redis:6379?ssl_ca_certs=/mtls/ca.crt&ssl_certfile=/mtls/tls.crt&ssl_keyfile=/mtls/tls.key

x-daemon: &daemon
  <<: *service
  image: kvferry-daemon
  build: {<<: *build, target: daemon}
  environment: *member
  volumes: ["run:/run/kvferry", "sidecar:/mtls:ro"]
  depends_on:
    redis: {condition: service_healthy}

x-worker: &worker
  <<: *service
  image: kvferry-worker
  build: {<<: *build, target: worker, args: {<<: *args, TORCH_INDEX: "${TORCH_INDEX-https://download.pytorch.org/whl/cpu}"}}
  environment: {KVFERRY_MTLS_DIR: /mtls}
  volumes: ["run:/run/kvferry", "sidecar:/mtls:ro", "models:/var/lib/kvferry/models"]

services:
  secrets: # creates the CA and the keys once, and renews the certificates on every start
    <<: *service
    build: {<<: *build, target: router}
    entrypoint: [sh, /usr/local/lib/kvferry/create-secrets.sh]
    restart: "no"
    healthcheck: {disable: true}
    volumes:
      - ca:/secrets/ca
      - router:/secrets/router
      - sidecar:/secrets/sidecar
      - admin:/secrets/admin
      - server:/secrets/server
      - keys:/secrets/keys
      - engine:/secrets/engine

  redis:
    <<: *service
    image: docker.io/library/redis:7-alpine
    # Clients authenticate by certificate. There is no persistence, because daemons register again after a restart.
    command: >-
      redis-server --save "" --protected-mode no --port 0 --tls-port 6379
      --tls-ca-cert-file /tls/ca.crt --tls-cert-file /tls/tls.crt --tls-key-file /tls/tls.key
    volumes: ["server:/tls:ro"]
    depends_on:
      secrets: {condition: service_completed_successfully}
    healthcheck:
      test: [CMD, redis-cli, --tls, --cacert, /tls/ca.crt, --cert, /tls/tls.crt, --key, /tls/tls.key, ping]
      interval: 2s
      timeout: 2s
      retries: 15

  router:
    <<: *service
    image: kvferry-router
    build: {<<: *build, target: router}
    environment:
      <<: *member
      KVFERRY_HTTP_CERT_FILE: /tls/tls.crt
      KVFERRY_HTTP_KEY_FILE: /tls/tls.key
      KVFERRY_API_KEYS_FILE: /keys/api-keys.toml
      KVFERRY_STOP_SECONDS: 25s # within stop_grace_period
      # For `docker compose exec router kvferry blocks`.
      KVFERRY_ROUTER: https://localhost:8000
      KVFERRY_HTTP_CA_FILE: /tls/ca.crt
      KVFERRY_ADMIN_KEY_FILE: /keys/admin-key
    ports: ["127.0.0.1:8000:8000"]
    volumes:
      - router:/mtls:ro
      - server:/tls:ro
      - keys:/keys:ro
    depends_on:
      redis: {condition: service_healthy}
    healthcheck: # check readiness, so that `up --wait` returns only once requests can be served
      test: [CMD, python, /usr/local/lib/kvferry/healthcheck.py, "https://127.0.0.1:8000/ready"]
      interval: 5s
      timeout: 10s
      start_period: 180s

  prefill-daemon:
    <<: *daemon
    command:
      - --node=prefill-0
      - --socket-dir=/run/kvferry/prefill-0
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
      - --advertise=decode-daemon:7100
      - --data-advertise=decode-daemon:7200
  decode-worker:
    <<: *worker
    command: [--role=decode, --socket-dir=/run/kvferry/decode-0, "--advertise=decode-worker:7300"]
    depends_on:
      decode-daemon: {condition: service_healthy}

volumes: {run: {}, models: {}, ca: {}, router: {}, sidecar: {}, admin: {}, server: {}, keys: {}, engine: {}}
