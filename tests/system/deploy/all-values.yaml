# Turns on the chart's optional parts.
image: {registry: registry.example.com/, tag: 20260101, pullSecrets: [{name: pull}]}
model: {name: "/models/a: b #c", servedName: "007", hfTokenSecret: hub, fastokens: true}
router:
  replicas: null
  args: [--max-requests, 2000000]
  service: {type: LoadBalancer, port: 443, annotations: {example.com/internal: "true"}, sessionAffinity: ClientIP}
engine:
  tensorParallelSize: 2
  runAsRoot: true
  cacheClaim: cache
  connector: {staging_bytes: 4294967296}
  env: [{name: NCCL_DEBUG, value: WARN}]
  volumeMounts: [{name: models, mountPath: /models}]
  resources: {limits: {memory: 64Gi}}
sidecar: {storeBytes: 8589934592, hugePages: 28Gi, envFrom: [{secretRef: {name: s3}}]}
prefill:
  sidecar: {diskBytes: 100Gi, maxSendRate: 100Gbit, objectUrl: "s3://bucket/prefix"}
decode:
  replicas: 0
  engine: {tensorParallelSize: 4, runAsRoot: false, rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
  sidecar: {storeBytes: 0}
pod:
  labels: {team: serving}
  annotations: {k8s.v1.cni.cncf.io/networks: roce}
  volumes: [{name: models, persistentVolumeClaim: {claimName: models}}]
  spec: {nodeSelector: {gpu: h100}, tolerations: [{key: nvidia.com/gpu, operator: Exists}]}
rdma: {enabled: true, resources: {rdma/hca: 1}, devices: ["mlx5_0:1", mlx5_1], gidIndex: 0, trafficClass: 106, pkey: 0x8001}
redis: {external: {url: "rediss://kv@redis.example.com?password_file=/run/secrets/redis/password", secret: redis}}
tls: {source: certManager, issuerRef: {name: private-ca}, hosts: [llm.example.com], secrets: {admin: own}}
auth: {existingSecret: keys}
networkPolicy: {clients: [{podSelector: {matchLabels: {app: gateway}}}]}
podDisruptionBudget: {maxUnavailable: 25%}
monitoring: {serviceMonitor: true, prometheusRule: true, grafanaDashboard: true, labels: {release: prometheus}}
ipFamily: IPv6
