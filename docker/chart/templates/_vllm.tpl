{{/*
What is specific to engine.kind=vllm. Each kind defines "kvferry.engine.KIND", which receives root, role, engine and sidecar (the
pool's merged values), nodes and isLeader, and returns:
  command, args, env   The server, which listens on port 8000 and finds its sidecar in /run/kvferry.
  finalArgs            Arguments that follow engine.args.
  apiKeyEnv            The variable that receives the engine's API key.
  startupEnv           The variable that limits the engine's start-up time, if it has one.
  healthPath           The route for probes, or "" if this pod serves no HTTP.
  peerPorts            Ports that other engines connect to.
  publishers           The number of consecutive ports that may carry KV events.
  ranks, schedulers    The number of each in one pod.
  stagingBytes         The size of each rank's staging pool.
  poolBytes            The sidecar's --pool-bytes, if the engine stages too little for the default.
  storeRanks           The number of ranks for which the sidecar allocates storeBytes. It is at least minStoreRanks.
*/}}
{{- define "kvferry.engine.vllm" -}}
{{- $values := .root.Values -}}
{{- $engine := .engine -}}
{{- $known := list "attach_seconds" "device_path" "gpudirect" "keep_seconds" "load_seconds" -}}
{{- $known = concat $known (list "handoff_connector" "mtls_dir" "reshard" "socket_dir" "staging_bytes" "store_dir" "weight_version") -}}
{{- include "kvferry.checkConnector" (list "vLLM" $engine.connector $known) -}}
{{- $settings := mergeOverwrite (dict "socket_dir" "/run/kvferry") $engine.connector -}}
{{- $transfer := dict "kv_connector" "KvferryConnector" "kv_role" "kv_both" "kv_connector_extra_config" $settings -}}

{{- $tp := include "kvferry.parallelSize" (list $engine $engine.tensorParallelSize "--tensor-parallel-size" "-tp") | int -}}
{{- $pp := include "kvferry.parallelSize" (list $engine $engine.pipelineParallelSize "--pipeline-parallel-size" "-pp") | int -}}
{{- $dp := include "kvferry.parallelSize" (list $engine $engine.dataParallelSize "--data-parallel-size" "-dp") | int -}}
{{- $pcp := include "kvferry.parallelSize" (list $engine 1 "--prefill-context-parallel-size" "-pcp") | int -}}
{{- $perEngine := mul $tp $pp $pcp -}}
{{- $ranks := div (mul $perEngine $dp) .nodes -}}
{{- if or (mod (mul $perEngine $dp) .nodes) (and (mod $ranks $perEngine) (mod $perEngine $ranks)) -}}
{{- fail (printf "Each instance of role %s has %d data-parallel engine(s) of %d rank(s), which engine.nodes=%d cannot divide evenly." .role $dp $perEngine .nodes) -}}
{{- end -}}
{{- if eq .nodes 1 -}}
{{- $isExternal := include "kvferry.flag" (list $engine.args "--data-parallel-rank" "-dpn") -}}
{{- $local := list $engine ($isExternal | empty | ternary $dp 1) "--data-parallel-size-local" "-dpl" -}}
{{- $ranks = include "kvferry.parallelSize" $local | mul $perEngine -}}
{{- end -}}
command: [vllm, serve]
args:
  - {{ $values.model.name | quote }}
  - "--host={{ include "kvferry.anyHost" .root }}"
  - --port=8000
  - --tensor-parallel-size={{ $tp }}
  {{- if gt $pp 1 }}
  - --pipeline-parallel-size={{ $pp }}
  {{- end }}
  {{- if gt $dp 1 }}
  - --data-parallel-size={{ $dp }}
  {{- end }}
  {{- if gt .nodes 1 }}
  - --nnodes={{ .nodes }}
  - --node-rank=$(LWS_WORKER_INDEX)
  {{- /* The leader binds this address, possibly before its name resolves. */}}
  - --master-addr={{ .isLeader | ternary "$(POD_IP)" "$(LWS_LEADER_ADDRESS)" }}
  {{- end }}
  - {{ print "--kv-transfer-config=" (toJson $transfer) | quote }}
  {{- if include "kvferry.addsKvEvents" $engine }}
  {{- $events := dict "enable_kv_cache_events" true "endpoint" "tcp://*:5557" }}
  {{- /* Routers read the topic from the leader. With tcp://*:0 vLLM would report the address, but on a port that no policy can name. */}}
  {{- if not .isLeader }}{{ $_ := set $events "topic" "host=$(POD_IP)" }}{{ end }}
  - {{ print "--kv-events-config=" (toJson $events) | quote }}
  {{- end }}
  {{- with $values.model.servedName }}
  - {{ print "--served-model-name=" . | quote }}
  {{- end }}
{{- /* A headless node refuses the --api-server-count that engine.args may have for the leader. */}}
finalArgs: {{ .isLeader | ternary "[]" "[--headless, --api-server-count=0]" }}
env:
  {{- if not (include "kvferry.hasTls" .root) }}
  - {name: KVFERRY_INSECURE, value: "1"}
  {{- end }}
  - {name: VLLM_HOST_IP, value: $(POD_IP)}
  {{- if and $values.model.fastokens (not (include "kvferry.variable" (list $engine.env "VLLM_USE_FASTOKENS"))) }}
  - {name: VLLM_USE_FASTOKENS, value: "1"}
  {{- end }}
apiKeyEnv: VLLM_API_KEY
startupEnv: VLLM_ENGINE_READY_TIMEOUT_S
healthPath: {{ .isLeader | ternary "/health" "" | quote }}
peerPorts: []
publishers: {{ $dp }}
ranks: {{ $ranks }}
schedulers: {{ max 1 (div $ranks $perEngine) }}
stagingBytes: {{ $engine.connector.staging_bytes | default "2Gi" | toJson }}
storeRanks: {{ $ranks }}
{{- /* The data-parallel engines of a model without experts share the store of one. */}}
minStoreRanks: {{ or (has "--enable-expert-parallel" $engine.args) (has "-ep" $engine.args) | ternary $ranks (min $ranks $perEngine) }}
{{- end }}
