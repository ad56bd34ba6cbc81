# docs/deploy/kubernetes.md is the guide to this chart, and values.schema.json checks these values.

image:
  # The chart uses REGISTRY/kvferry-{router,daemon,vllm,sglang}:TAG, as built by docker/build.sh. The registry is required.
  registry: ""
  tag: "" # default: the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []

model:
  name: "" # required: a Hugging Face model ID, or a path in one of engine.volumeMounts
  servedName: ""
  hfTokenSecret: "" # a Secret with the key HF_TOKEN
  fastokens: false # tokenizes long prompts much faster, but not for every model: see docs/operate/ttft.md

router:
  replicas: 2
  image: "" # a complete image reference, in place of the one derived above
  args: []
  env: []
  envFrom: []
  volumeMounts: []
  resources:
    requests: {cpu: 1} # the memory request defaults to 1.3 x --max-inflight-bytes, plus 512Mi for up to 200 instances
  service:
    type: ClusterIP
    port: 8000
    annotations: {}
    sessionAffinity: None
  pod: {} # the same keys as `pod` below

# Either of these exposes the routers' Service. They forward only `paths`; /metrics has no authentication.
ingress:
  enabled: false
  className: ""
  hosts: []
  paths: [/v1]
  tlsSecret: "" # the certificate that clients see
  annotations: {} # merged over the chart's annotations for ingress-nginx
httpRoute:
  enabled: false
  parentRefs: [] # required: such as [{name: gateway, namespace: infra}]
  hosts: []
  paths: [/v1]
  caConfigMap: "" # a ConfigMap with the ca.crt of the routers' HTTPS certificate; required unless the chart's own CA issues it

serviceAccount:
  create: false
  name: "" # default: the release's name if it is created, and otherwise the namespace's default account
  annotations: {}

# The roles to run. Prefer [both]: one pool of equal instances. It can also run beside the fixed roles.
# With vLLM, the routers hand off within the pool where that pays. With SGLang, its prefixes travel through sidecar.storeBytes.
roles: [prefill, decode]

# A role's engine, sidecar and pod are merged over the top-level ones. Lists are replaced.
both:
  replicas: 2 # null leaves the count to an autoscaler of your own
  autoscaling: # needs KEDA and monitoring.prometheusUrl, and replaces `replicas`
    enabled: false
    minReplicas: 2 # with 0, an idle model has no pods, and its first requests wait for one
    maxReplicas: 8
    target: 0.7 # how busy to keep the instances
    query: "" # a mean per instance, in place of kvferry_pool_needed_instances as monitoring.serviceMonitor scrapes it
    behavior: {} # as in a HorizontalPodAutoscaler
  engine: {}
  sidecar: {}
  pod: {}
prefill:
  replicas: 1
  # Without a target, the instances are kept 70% busy. A target is the kvferry_pool_pressure to keep, unless minReplicas is 0.
  autoscaling: {enabled: false, minReplicas: 1, maxReplicas: 4, query: "", behavior: {}}
  engine: {}
  sidecar: {}
  pod: {}
decode:
  replicas: 1
  autoscaling: {enabled: false, minReplicas: 1, maxReplicas: 4, target: 0.7, query: "", behavior: {}}
  engine: {}
  sidecar: {}
  pod: {}

engine:
  kind: vllm # or sglang
  image: ""
  # The engine's own flags in `args`, such as -tp or --dp-size, take precedence over these three.
  tensorParallelSize: 1
  pipelineParallelSize: 1
  dataParallelSize: 1
  nodes: 1 # the number of pods that share these ranks; more than one needs LeaderWorkerSet
  gpuResource: nvidia.com/gpu # one is requested per rank; "" requests none
  # Connector settings, such as staging_bytes, and device_path: staged (the default), auto, rdma or nixl.
  connector: {}
  kvEvents: false # publish every prompt's token IDs outside mTLS, on port 5557 plus the data-parallel rank; routers do not need them
  args: []
  env: []
  envFrom: []
  volumeMounts: []
  resources: {} # default requests: a CPU per rank and per data-parallel engine, and 4Gi per rank plus 4Gi
  runAsRoot: false
  # Downloaded weights and compiled kernels are in an emptyDir, unless one of these two is set.
  cacheClaim: "" # an existing ReadWriteMany claim that all pods share
  cacheVolume: {persistent: false, size: "", storageClass: ""} # persistent gives each pod a claim, in a StatefulSet
  shmSize: 8Gi
  startupSeconds: 1800
  # Replacing a pod needs spare GPUs. Without them, use maxSurge: 0 and maxUnavailable: 1.
  rollingUpdate: {maxSurge: 1, maxUnavailable: 0}

sidecar:
  image: ""
  storeBytes: 0 # the KV store of each rank, such as 8Gi; auto fills the sidecar's memory request or limit, or is 16Gi
  diskBytes: 0 # the store's disk tier for each rank
  # The disk tier is in an emptyDir, which ends with the pod. persistent gives each pod a claim, in a StatefulSet.
  diskVolume: {persistent: false, size: "", storageClass: ""} # the size defaults to what the pod's ranks need
  objectUrl: "" # the store's object tier; pass credentials through envFrom or the service account
  rack: "" # the rack that placement assumes for these pods
  rackLabel: "" # or the pod label that names it, such as topology.kubernetes.io/zone
  maxSendRate: 0 # a cap on the KV that all ranks of a pod send, such as 100Gbit or 10GB/s
  hugePages: 0 # auto, or an amount such as 12Gi, puts the arenas in 2 MiB huge pages
  args: []
  env: []
  envFrom: []
  volumeMounts: []
  resources:
    requests: {cpu: 1} # the memory request defaults to the arenas, ranks x (staging_bytes + storeBytes), plus 2Gi or more

# Settings of the engine pods.
pod:
  labels: {}
  annotations: {}
  volumes: []
  # Further PodSpec fields, such as nodeSelector or hostNetwork. Containers, volumes and pull secrets are added to the chart's.
  # Init containers run before the sidecar. Your volumes, variables and mounts replace the chart's of the same name or path.
  spec: {}

rdma:
  enabled: false
  resources: {} # required if enabled: the device plugin's resource, such as {rdma/hca_shared_devices_a: 1}
  allowTcpFallback: false
  # The sidecars' --rdma-* flags. An empty value keeps the default.
  devices: "" # as for NCCL_IB_HCA, such as ^mlx5_8, or a list
  gpuDevices: "" # such as 0000:1b:00.0=mlx5_0, or a list
  gidIndex: ""
  trafficClass: "" # 106 on RoCE, for DSCP 26
  serviceLevel: ""
  pkey: ""
  pkeyIndex: ""
  mtu: ""
  timeout: ""
  retries: ""
  queueDepth: ""
  chainLength: ""
  maxWindows: ""
  protection: "" # region for NICs without memory windows

# For engines whose device_path is nixl or auto, or that span nodes. NIXL and NCCL run in the engine, and `rdma` equips only the sidecar.
nixl:
  resources: {} # its NICs, such as {rdma/hca_shared_devices_a: 1} or {vpc.amazonaws.com/efa: 32}; needs engine.runAsRoot
  privileged: false # for EFA; needs engine.runAsRoot

redis:
  image: docker.io/library/redis:7.4-alpine
  resources:
    requests: {cpu: 250m, memory: 256Mi} # enough for about 3 million stored blocks, at 60 bytes each
  pod: {}
  external:
    url: "" # replaces the bundled Redis
    secret: "" # mounted at /run/secrets/redis, for options such as password_file and ssl_ca_certs

tls:
  # helm: a CA that the chart creates. certManager: Certificates from issuerRef. existing: your own Secrets. none: plaintext.
  source: helm
  days: 365
  issuerRef: {}
  https: true # false serves the API as plain HTTP, for a gateway that terminates TLS
  hosts: [] # further DNS names for the API's certificate
  # Existing Secrets with ca.crt, tls.crt and tls.key. Each replaces the certificate that the chart would issue.
  secrets: {router: "", sidecar: "", admin: "", https: "", redis: ""}

auth:
  enabled: true
  # A Secret with the keys api-keys.toml, engine-api-key and redis-password, and admin-key and audit-key for `helm test`.
  # SGLang's adapter and weight updates also need engine-admin-key. By default, the chart generates the Secret.
  existingSecret: ""

networkPolicy:
  enabled: true
  clients: [] # NetworkPolicy peers that may reach the API; empty allows all
  nodeCidrs: [] # the addresses from which pods with hostNetwork connect, such as [10.0.0.0/16]
  # Peers that may scrape metrics if monitoring.serviceMonitor is set.
  monitoring:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}

podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

monitoring:
  serviceMonitor: false # needs the Prometheus Operator, as does prometheusRule
  prometheusRule: false
  grafanaDashboard: false
  prometheusUrl: "" # where the autoscalers query, such as http://prometheus-operated.monitoring:9090
  interval: 15s
  labels: {}

# How long a terminating pod may finish its requests; default: 120 for engines and 1800 for routers. A role's last ready pod first
# serves until its replacement is ready: for up to half of this value, or by default for up to engine.startupSeconds.
drainSeconds: null
logFormat: json
# The family of the pods' first address. The engines listen only on that one.
ipFamily: IPv4
clusterDomain: cluster.local
fullnameOverride: ""
