# Values for the vllm-stack chart of vLLM production-stack, with kvferry's connector. See docs/start/stacks.md.
# Replace REGISTRY and TAG by those of the images from docker/build.sh, and set the model and the resources.
# Each rank needs memory for its store and up to 2 GiB for staging.
servingEngineSpec:
  modelSpec:
    - &engine
      name: prefill
      repository: REGISTRY/kvferry-vllm
      tag: TAG
      modelURL: Qwen/Qwen3-0.6B
      replicaCount: 1
      requestCPU: 8
      requestMemory: 32Gi
      requestGPU: 1
      env: [{name: KVFERRY_TOKEN, valueFrom: {secretKeyRef: {name: kv-token, key: token}}}]
      vllmConfig:
        enablePrefixCaching: true
        extraArgs:
          - >-
            --kv-transfer-config={"kv_connector": "KvferryConnector", "kv_role": "kv_producer",
            "kv_connector_extra_config": {"device_path": "auto", "sidecar": {"directory": "kv-directory:7000", "store_bytes": "4GiB"}}}
    - <<: *engine
      name: decode
      vllmConfig:
        enablePrefixCaching: true
        extraArgs:
          - >-
            --kv-transfer-config={"kv_connector": "KvferryConnector", "kv_role": "kv_consumer",
            "kv_connector_extra_config": {"device_path": "auto", "sidecar": {"directory": "kv-directory:7000"}}}

routerSpec:
  # The mode disaggregated_prefill forwards no kv_transfer_params, so it hands nothing off.
  routingLogic: disaggregated_prefill_orchestrated
  # The router replaces remote_host by the host that it has discovered, and a Service does not forward the sidecar's ports.
  k8sServiceDiscoveryType: pod-ip
  extraArgs: [--prefill-model-labels=prefill, --decode-model-labels=decode] # the names in modelSpec

# A kvferry router that carries no requests. It is the directory of the shared store, and serves the dashboard on loopback only:
# kubectl port-forward deployment/kv-directory 8000, then open http://localhost:8000/admin. Its key is in /state/kvferry/admin-key.
extraObjects:
  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: kv-directory}
    spec:
      strategy: {type: Recreate} # Two replicas would each know only some of the sidecars.
      selector:
        matchLabels: {app.kubernetes.io/name: kv-directory}
      template:
        metadata:
          labels: {app.kubernetes.io/name: kv-directory}
        spec:
          automountServiceAccountToken: false
          enableServiceLinks: false
          hostname: kv-directory # The token has this name.
          securityContext: {fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
          volumes: [{name: state, persistentVolumeClaim: {claimName: kv-directory}}]
          containers:
            - name: router
              image: REGISTRY/kvferry-router:TAG
              command: [kvferry, router, --directory-listen=0.0.0.0:7000, --no-inference]
              env: [{name: KVFERRY_STATE_DIR, value: /state/kvferry}]
              volumeMounts: [{name: state, mountPath: /state}]
              readinessProbe:
                exec: {command: [python, /usr/local/lib/kvferry/healthcheck.py, "http://127.0.0.1:8000/health"]}
                timeoutSeconds: 10
              resources:
                requests: {cpu: 500m, memory: 1Gi}
              securityContext: {runAsNonRoot: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
  - apiVersion: v1
    kind: Service
    metadata: {name: kv-directory}
    spec:
      selector: {app.kubernetes.io/name: kv-directory}
      ports: [{name: directory, port: 7000}, {name: join, port: 7001}]
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: kv-directory}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
