# The cluster of compose.yaml with vLLM as the engine, on two NVIDIA GPUs. See docs/deploy/kubernetes.md#images.
#
#   ENGINE_ROLE=both STORE_BYTES=auto MODEL=Qwen/Qwen3-0.6B docker compose --file docker/compose.vllm.yaml up --build --detach --wait
#
# ENGINE_ROLE=both makes the two instances one pool, whatever their names. Without it, their roles are fixed.
# Other variables: VLLM_ARGS, VLLM_IMAGE, HF_TOKEN, PREFILL_GPU (default: 0) and DECODE_GPU (default: 1).
name: kvferry-vllm

x-vllm: &vllm
  build:
    context: ..
    dockerfile: docker/Dockerfile
    target: vllm
    args: {VLLM_IMAGE: "${VLLM_IMAGE:-docker.io/vllm/vllm-openai:v0.36.0}"}
  user: "10001:10001"
  init: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 150s # After SIGTERM, vLLM finishes the requests that cannot move.
  shm_size: 8gb
  # vLLM cannot read its keys from files.
  entrypoint:
    - sh
    - -aec
    - 'VLLM_API_KEY=$$(cat /engine/api-key); KVFERRY_AUDIT_KEY=$$(cat /engine/audit-key); exec vllm serve "$$@"'
    - vllm
  environment: [HOME=/var/cache/engine, USER=kvferry, HF_TOKEN]
  volumes: ["run:/run/kvferry", "engine:/engine:ro", "cache:/var/cache/engine"]

services:
  secrets:
    extends: {file: compose.yaml, service: secrets}
  redis:
    extends: {file: compose.yaml, service: redis}
  router:
    extends: {file: compose.yaml, service: router}
    environment: {KVFERRY_ENGINE_API_KEY_FILE: /engine/api-key}
    volumes: ["engine:/engine:ro"]
    healthcheck: {start_period: 30m}

  prefill-daemon:
    extends: {file: compose.yaml, service: prefill-daemon}
    environment:
      KVFERRY_ENGINE_ROLE: "${ENGINE_ROLE:-prefill}"
      KVFERRY_ENGINE_URL: "http://prefill:8000"
      KVFERRY_STORE_BYTES: "${STORE_BYTES:-0}"
  prefill:
    <<: *vllm
    command: >-
      ${MODEL:-Qwen/Qwen3-0.6B} ${VLLM_ARGS:-} --kv-transfer-config
      '{"kv_connector": "KvferryConnector", "kv_role": "kv_both", "kv_connector_extra_config": {"socket_dir": "/run/kvferry/prefill-0"}}'
    deploy: {resources: {reservations: {devices: [{driver: nvidia, device_ids: ["${PREFILL_GPU:-0}"], capabilities: [gpu]}]}}}
    depends_on:
      prefill-daemon: {condition: service_healthy}

  decode-daemon:
    extends: {file: compose.yaml, service: decode-daemon}
    environment:
      KVFERRY_ENGINE_ROLE: "${ENGINE_ROLE:-decode}"
      KVFERRY_ENGINE_URL: "http://decode:8000"
      KVFERRY_STORE_BYTES: "${STORE_BYTES:-0}"
  decode:
    <<: *vllm
    command: >-
      ${MODEL:-Qwen/Qwen3-0.6B} ${VLLM_ARGS:-} --kv-transfer-config
      '{"kv_connector": "KvferryConnector", "kv_role": "kv_both", "kv_connector_extra_config": {"socket_dir": "/run/kvferry/decode-0"}}'
    deploy: {resources: {reservations: {devices: [{driver: nvidia, device_ids: ["${DECODE_GPU:-1}"], capabilities: [gpu]}]}}}
    depends_on:
      decode-daemon: {condition: service_healthy}

volumes: {run: {}, models: {}, cache: {}, ca: {}, router: {}, sidecar: {}, admin: {}, server: {}, keys: {}, engine: {}}
