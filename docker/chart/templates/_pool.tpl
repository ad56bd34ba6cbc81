{{/*
Fills in the dict that describes one pod of a pool. It receives root, role and isLeader, and gains:
  values                 The pool's values, merged over the shared ones.
  engine, sidecar        Their parts for the two containers.
  nodes                  The number of pods that one engine spans.
  nics                   The nixl values if the engine itself uses NICs.
  server, needs          See _vllm.tpl and "kvferry.sidecarNeeds".
  isSidecarNative        Whether the sidecar is an init container.
*/}}
{{- define "kvferry.describePool" -}}
{{- $all := .root.Values -}}
{{- $values := mergeOverwrite (pick $all "engine" "sidecar" "pod" | deepCopy) (get $all .role | default dict | deepCopy) -}}
{{- $engine := $values.engine -}}
{{- $nodes := $engine.nodes | default 1 | int -}}
{{- if ne "1" (include "kvferry.flag" (list $engine.args "--nnodes" "-n") | default "1") -}}
{{- fail "Set engine.nodes instead of --nnodes in engine.args, so that the chart creates a pod for each node." -}}
{{- end -}}
{{- if ne "8000" (include "kvferry.flag" (list $engine.args "--port") | default "8000") -}}
{{- fail "Remove --port from engine.args. The probes and the sidecar expect the engine on port 8000." -}}
{{- end -}}
{{- $_ := set . "values" $values -}}
{{- $_ := set . "engine" $engine -}}
{{- $_ := set . "sidecar" $values.sidecar -}}
{{- $_ := set . "nodes" $nodes -}}
{{- $_ := set . "nics" (and (include "kvferry.engineUsesNics" $engine) $all.nixl | default dict) -}}
{{- $_ := set . "server" (include (print "kvferry.engine." $engine.kind) . | fromYaml) -}}
{{- with .server.Error }}{{ fail . }}{{ end -}}
{{- if eq (toString .sidecar.storeBytes) "auto" }}{{ $_ := set .sidecar "storeBytes" (include "kvferry.autoStoreBytes" .) }}{{ end -}}
{{- $_ := set . "needs" (include "kvferry.sidecarNeeds" . | fromYaml) -}}
{{- /*
The SR-IOV resource injector ignores init containers. It would give the engine a second virtual function, and Multus might attach
that one instead of the sidecar's.
*/ -}}
{{- $networks := pick ($values.pod.annotations | default dict) "k8s.v1.cni.cncf.io/networks" "v1.multus-cni.io/default-network" -}}
{{- $_ := set . "isSidecarNative" (not (and $all.rdma.enabled $networks)) -}}
{{- end }}

{{/* Prints the apiVersion, kind and name of a pool's workload. The argument is the pool's description. */}}
{{- define "kvferry.workload" -}}
{{- $name := printf "%s-%s" (include "kvferry.name" .root) .role -}}
{{- $workload := dict "apiVersion" "apps/v1" "kind" "Deployment" "name" $name -}}
{{- if gt .nodes 1 -}}
{{- /* Its controller creates a Service of the same name, which must not be the one that Prometheus scrapes. */ -}}
{{- $workload = dict "apiVersion" "leaderworkerset.x-k8s.io/v1" "kind" "LeaderWorkerSet" "name" (print $name "-lws") -}}
{{- else if include "kvferry.claimTemplates" . -}}
{{- $_ := set $workload "kind" "StatefulSet" -}}
{{- end -}}
{{- /* A StatefulSet's name and an 11-character hash must fit in a label. Each group adds its index to the name. */ -}}
{{- $maxLength := get (dict "Deployment" 63 "StatefulSet" 52 "LeaderWorkerSet" 48) $workload.kind -}}
{{- if gt (len $workload.name) $maxLength -}}
{{- fail (printf "The name of the %s %s exceeds %d characters. Set a shorter fullnameOverride." $workload.kind $workload.name $maxLength) -}}
{{- end -}}
{{- toJson $workload -}}
{{- end }}

{{/* Prints the claims that each pod keeps, or nothing. The argument is the pool's description. */}}
{{- define "kvferry.claimTemplates" -}}
{{- if (.engine.cacheVolume).persistent -}}
{{- if .engine.cacheClaim }}{{ fail "Set either engine.cacheClaim or engine.cacheVolume.persistent." }}{{ end -}}
{{- $size := required "engine.cacheVolume.persistent needs engine.cacheVolume.size." .engine.cacheVolume.size -}}
{{- include "kvferry.claimTemplate" (list "cache" .engine.cacheVolume.storageClass $size) -}}
{{- end -}}
{{- if and .sidecar.diskBytes (.sidecar.diskVolume).persistent -}}
{{- include "kvferry.claimTemplate" (list "disk" .sidecar.diskVolume.storageClass (include "kvferry.diskSize" .)) -}}
{{- end -}}
{{- end }}

{{/* Arguments: name, storage class, size. */}}
{{- define "kvferry.claimTemplate" }}
- metadata: {name: {{ first . }}}
  spec:
    accessModes: [ReadWriteOnce]
    resources: {requests: {storage: {{ toJson (last .) }}}}
    {{- with index . 1 }}
    storageClassName: {{ quote . }}
    {{- end }}
{{- end }}

{{/* Fails unless the engine knows every connector setting. Arguments: the engine's name, the settings, the known names. */}}
{{- define "kvferry.checkConnector" -}}
{{- range $name, $_ := index . 1 -}}
{{- if eq $name "sidecar" -}}
{{- fail "Remove engine.connector.sidecar: the chart runs the sidecar as a container. Use the sidecar values instead." -}}
{{- else if not (has $name (last $)) -}}
{{- fail (printf "engine.connector.%s is unknown. With %s, the settings are: %s." $name (first $) (join ", " (last $))) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* Prints "true" if the chart configures KV events. */}}
{{- define "kvferry.addsKvEvents" -}}
{{- $isGiven := regexMatch `"--kv[-_]events[-_]config` (toJson .args) -}}
{{- if and .kvEvents (not $isGiven) }}true{{ end -}}
{{- end }}

{{/*
Prints the NetworkPolicy ports of an engine's KV events, as a list. The argument is the pool's description. Each data-parallel
rank adds its number to the port. vLLM also accepts the endpoint as --kv-events-config.endpoint.
*/}}
{{- define "kvferry.eventPorts" -}}
{{- /* A variable in the topic or the host does not hide the port. */ -}}
{{- $args := toJson .engine.args | replace "$(" "(" | fromJsonArray -}}
{{- $config := include "kvferry.flag" (list $args "--kv-events-config") | default "{}" | fromJson -}}
{{- $endpoint := include "kvferry.flag" (list $args "--kv-events-config.endpoint") | default $config.endpoint | toString -}}
{{- $first := regexFind ":[1-9][0-9]*$" $endpoint | trimPrefix ":" | default 5557 | int -}}
- {port: {{ $first }}{{ if gt (int .server.publishers) 1 }}, endPort: {{ add $first .server.publishers -1 }}{{ end }}}
{{- end }}

{{/* Prints the port of one of the sidecar's listeners. Arguments: the pool's description, the flag, the chart's port. */}}
{{- define "kvferry.sidecarPort" -}}
{{- $args := toJson (first .).sidecar.args | replace "$(" "(" | fromJsonArray -}}
{{- include "kvferry.flag" (list $args (index . 1)) | regexFind ":[1-9][0-9]*$" | trimPrefix ":" | default (last .) -}}
{{- end }}

{{/*
Prints how long an engine may take to start. It waits while its sidecar allocates and registers the arenas, so this allows for that
at 256 MiB per second. The argument is the pool's description.
*/}}
{{- define "kvferry.startupSeconds" -}}
{{ add .engine.startupSeconds (div .needs.arenas 268435456) }}
{{- end }}

{{/* The preStop hook that keeps a container running while its engine finishes requests. The argument is the pool's description. */}}
{{- define "kvferry.drainHook" -}}
lifecycle:
  preStop:
    exec:
      {{- if .isLeader }}
      command:
        {{- with include "kvferry.replacementSeconds" . }}
        {{- $script := $.root.Files.Get "files/await_replacement.py" }}
        {{- include "kvferry.args" (list "python3" "-c" $script (include "kvferry.replacementPrefix" $) .) | indent 8 }}
        {{- end }}
        - kvferry
        - drain
        - /run/kvferry
        - --timeout={{ include "kvferry.drainSeconds" (list .root .role) }}
      {{- else }}
      {{- /* Only the leader sees the requests. Its server stops listening once they have finished, which may take until its SIGKILL. */}}
      {{- $script := .root.Files.Get "files/await_leader.py" }}
      command:
        {{- include "kvferry.args" (list "python3" "-c" $script (include "kvferry.graceSeconds" (list .root .role))) | indent 8 }}
      {{- end }}
{{- end }}
