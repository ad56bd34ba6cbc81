{{/*
What is specific to engine.kind=vllm. Each kind defines "kvferry.engine.KIND", which receives root, role and engine (the pool's
merged values), and returns:
  command, args, env   The server, which listens on port 8000 and finds its sidecar in /run/kvferry.
  apiKeyEnv            The variable that receives the engine's API key.
  healthPath           The route for probes.
  routerPorts          Further ports that routers connect to.
  peerPorts            Ports that other engines connect to.
*/}}
{{- define "kvferry.engine.vllm" -}}
{{- $values := .root.Values -}}
{{- $settings := dict "socket_dir" "/run/kvferry" -}}
{{- $settings = mergeOverwrite $settings .engine.connector -}}
{{- $transfer := dict "kv_connector" "KvferryConnector" "kv_role" "kv_both" "kv_connector_extra_config" $settings -}}
command: [vllm, serve]
args:
  - {{ $values.model.name | quote }}
  - "--host={{ include "kvferry.anyHost" .root }}"
  - --port=8000
  - --tensor-parallel-size={{ .engine.tensorParallelSize }}
  - {{ print "--kv-transfer-config=" (toJson $transfer) | quote }}
  {{- with $values.model.servedName }}
  - {{ print "--served-model-name=" . | quote }}
  {{- end }}
env:
  - {name: VLLM_HOST_IP, value: $(POD_IP)}
apiKeyEnv: VLLM_API_KEY
healthPath: /health
routerPorts: [5557] # KV events
peerPorts: []
{{- end }}
