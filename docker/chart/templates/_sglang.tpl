{{/* What is specific to engine.kind=sglang. _vllm.tpl describes the result. */}}
{{- define "kvferry.engine.sglang" -}}
{{- $values := .root.Values -}}
{{- $engine := .engine -}}
{{- include "kvferry.checkConnector" (list "SGLang" $engine.connector (list "device_path" "staging_bytes")) -}}
{{- $tp := include "kvferry.parallelSize" (list $engine $engine.tensorParallelSize "--tp-size" "--tensor-parallel-size" "--tp") | int -}}
{{- $pp := include "kvferry.parallelSize" (list $engine $engine.pipelineParallelSize "--pp-size" "--pipeline-parallel-size" "--pp") | int -}}
{{- $dp := include "kvferry.parallelSize" (list $engine $engine.dataParallelSize "--dp-size" "--data-parallel-size" "--dp") | int -}}
{{- $attentionDp := include "kvferry.parallelSize" (list $engine 1 "--attn-dp-size" "--attention-data-parallel-size") | int -}}
{{- /* DP attention divides the tensor-parallel ranks instead of repeating them. */ -}}
{{- $replicas := has "--enable-dp-attention" $engine.args | ternary 1 $dp -}}
{{- if and (gt .nodes 1) (gt $replicas 1) -}}
{{- fail "SGLang's data-parallel replicas cannot span nodes. Put --attn-dp-size in engine.args, or raise the role's replicas." -}}
{{- end -}}
{{- /* A node has either whole stages or an equal part of one. */ -}}
{{- if or (mod (mul $tp $pp) .nodes) (and (mod $pp .nodes) (mod .nodes $pp)) -}}
{{- fail (printf "Each instance of role %s has %d pipeline stage(s) of %d rank(s), which engine.nodes=%d cannot divide evenly." .role $pp $tp .nodes) -}}
{{- end -}}
{{- $ranks := div (mul $tp $pp $replicas) .nodes -}}
{{- $handsOff := ne .role "both" -}}
{{- $addsStore := and .sidecar.storeBytes (ne .role "decode") -}}
{{- $hasStore := or $addsStore (has "--enable-hierarchical-cache" $engine.args) -}}
{{- $hasCache := or (ne .role "decode") (has "--disaggregation-decode-enable-radix-cache" $engine.args) -}}
command: [python3, -m, sglang.launch_server]
args:
  - {{ print "--model-path=" $values.model.name | quote }}
  - "--host={{ include "kvferry.anyHost" .root }}"
  - --port=8000
  - --tp-size={{ $tp }}
  {{- if gt $pp 1 }}
  - --pp-size={{ $pp }}
  {{- end }}
  {{- if gt $dp 1 }}
  - --dp-size={{ $dp }}
  {{- end }}
  {{- if gt .nodes 1 }}
  {{- $address := eq $values.ipFamily "IPv6" | ternary "[$(POD_IP)]" "$(POD_IP)" }}
  - --nnodes={{ .nodes }}
  - --node-rank=$(LWS_WORKER_INDEX)
  {{- /* The leader binds this address, possibly before its name resolves. */}}
  - --dist-init-addr={{ .isLeader | ternary $address "$(LWS_LEADER_ADDRESS)" }}:20000
  {{- end }}
  - --page-size=64
  - --enable-metrics
  {{- if $handsOff }}
  - --disaggregation-mode={{ .role }}
  - --disaggregation-transfer-backend=kvferry
  - --disaggregation-bootstrap-port=8998
  {{- end }}
  {{- if $values.auth.enabled }}
  {{- /* SGLang has no variable for its API key. */}}
  - --api-key=$(ENGINE_API_KEY)
  {{- end }}
  {{- if $values.model.fastokens }}
  - --tokenizer-backend=fastokens
  {{- end }}
  {{- with $values.model.servedName }}
  - {{ print "--served-model-name=" . | quote }}
  {{- end }}
  {{- if and $hasCache (include "kvferry.addsKvEvents" $engine) }}
  - {{ print "--kv-events-config=" (dict "publisher" "zmq" "endpoint" "tcp://*:5557" | toJson) | quote }}
  {{- end }}
  {{- if $addsStore }}
  {{- $store := dict "backend_name" "kvferry" "module_path" "kvferry.workers.sglang.hicache" "class_name" "KvferryStorage" }}
  - --enable-hierarchical-cache
  - --hicache-storage-backend=dynamic
  - {{ print "--hicache-storage-backend-extra-config=" (merge $store (dict "interface_v1" 1 "socket_dir" "/run/kvferry") | toJson) | quote }}
  {{- end }}
finalArgs: []
env:
  - {name: SGLANG_HOST_IP, value: $(POD_IP)}
  {{- /* Otherwise /health generates a token, and the liveness probe would restart an engine that is paused for a weight update. */}}
  - {name: SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION, value: "0"}
  - {name: KVFERRY_SOCKET_DIR, value: /run/kvferry}
  {{- include "kvferry.sglangAdminKeyEnv" (list .root $engine) | nindent 2 }}
  {{- with .engine.connector.staging_bytes }}
  - {name: KVFERRY_STAGING_BYTES, value: {{ include "kvferry.text" . | quote }}}
  {{- end }}
  {{- with .engine.connector.device_path }}
  - {name: KVFERRY_DEVICE_PATH, value: {{ . }}}
  {{- end }}
apiKeyEnv: ENGINE_API_KEY
healthPath: /health
{{- /* Decode instances query the bootstrap server, and resubmit the requests that a pause has retracted. */}}
{{- $bootstrapPort := include "kvferry.flag" (list $engine.args "--disaggregation-bootstrap-port") | default 8998 | int }}
peerPorts: {{ eq .role "prefill" | ternary (list $bootstrapPort 8000) list | toJson }}
publishers: {{ max $dp $attentionDp }}
ranks: {{ $ranks }}
schedulers: {{ $replicas }}
{{- if $handsOff }}
{{- $staging := include "kvferry.variable" (list $engine.env "KVFERRY_STAGING_BYTES") }}
stagingBytes: {{ $staging | default $engine.connector.staging_bytes | default "1Gi" | toJson }}
{{- else }}
stagingBytes: 0
poolBytes: 2Mi
{{- end }}
{{- /* A decode rank with such a drafter divides its staging memory between prefill instances with and without it. */}}
{{- $drafter := include "kvferry.flag" (list $engine.args "--speculative-algorithm" "--speculative-algo") }}
poolsPerRank: {{ and (eq .role "decode") (regexMatch "(?i)EAGLE|NEXTN" $drafter) | ternary 2 1 }}
storeRanks: {{ empty $hasStore | ternary 0 $ranks }}
minStoreRanks: {{ empty $hasStore | ternary 0 $ranks }}
{{- end }}
