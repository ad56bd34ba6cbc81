# A Kustomize component that replaces NIXL's connector by kvferry's in llm-d's prefill/decode guide. See docs/start/stacks.md.
# vLLM uses the last --kv-transfer-config, so the patches append one. The routing sidecar keeps its nixlv2 protocol.
# Each rank needs memory for its store and up to 2 GiB for staging. Raise the pods' limits to match.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources:
  - directory.yaml

patches:
  # The guide uses either one DisaggregatedSet or two Deployments. A patch that matches nothing is ignored.
  - target: {kind: DisaggregatedSet}
    patch: |-
      - {op: test, path: /spec/roles/0/name, value: prefill}
      - {op: test, path: /spec/roles/0/spec/leaderWorkerTemplate/workerTemplate/spec/containers/0/name, value: modelserver}
      - {op: replace, path: /spec/roles/0/spec/leaderWorkerTemplate/workerTemplate/spec/containers/0/image, value: kvferry-vllm}
      - op: add
        path: /spec/roles/0/spec/leaderWorkerTemplate/workerTemplate/spec/containers/0/env/-
        value: {name: KVFERRY_TOKEN, valueFrom: {secretKeyRef: {name: kv-token, key: token}}}
      - op: add
        path: /spec/roles/0/spec/leaderWorkerTemplate/workerTemplate/spec/containers/0/args/-
        value: >-
          --kv-transfer-config={"kv_connector": "KvferryConnector", "kv_role": "kv_producer",
          "kv_connector_extra_config": {"device_path": "auto", "sidecar": {"directory": "kv-directory:7000", "store_bytes": "4GiB"}}}
      - {op: test, path: /spec/roles/1/name, value: decode}
      - {op: test, path: /spec/roles/1/spec/leaderWorkerTemplate/workerTemplate/spec/containers/0/name, value: modelserver}
      - {op: replace, path: /spec/roles/1/spec/leaderWorkerTemplate/workerTemplate/spec/containers/0/image, value: kvferry-vllm}
      - op: add
        path: /spec/roles/1/spec/leaderWorkerTemplate/workerTemplate/spec/containers/0/env/-
        value: {name: KVFERRY_TOKEN, valueFrom: {secretKeyRef: {name: kv-token, key: token}}}
      - op: add
        path: /spec/roles/1/spec/leaderWorkerTemplate/workerTemplate/spec/containers/0/args/-
        value: >-
          --kv-transfer-config={"kv_connector": "KvferryConnector", "kv_role": "kv_consumer",
          "kv_connector_extra_config": {"device_path": "auto", "sidecar": {"directory": "kv-directory:7000"}}}
  - target: {kind: Deployment, labelSelector: llm-d.ai/role=prefill}
    patch: |-
      - {op: test, path: /spec/template/spec/containers/0/name, value: modelserver}
      - {op: replace, path: /spec/template/spec/containers/0/image, value: kvferry-vllm}
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: KVFERRY_TOKEN, valueFrom: {secretKeyRef: {name: kv-token, key: token}}}
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: >-
          --kv-transfer-config={"kv_connector": "KvferryConnector", "kv_role": "kv_producer",
          "kv_connector_extra_config": {"device_path": "auto", "sidecar": {"directory": "kv-directory:7000", "store_bytes": "4GiB"}}}
  - target: {kind: Deployment, labelSelector: llm-d.ai/role=decode}
    patch: |-
      - {op: test, path: /spec/template/spec/containers/0/name, value: modelserver}
      - {op: replace, path: /spec/template/spec/containers/0/image, value: kvferry-vllm}
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: KVFERRY_TOKEN, valueFrom: {secretKeyRef: {name: kv-token, key: token}}}
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: >-
          --kv-transfer-config={"kv_connector": "KvferryConnector", "kv_role": "kv_consumer",
          "kv_connector_extra_config": {"device_path": "auto", "sidecar": {"directory": "kv-directory:7000"}}}
