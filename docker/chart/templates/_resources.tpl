{{/* The containers' resources. What the values state always replaces what is derived here. */}}

{{/*
Prints what a pod's sidecar allocates, in bytes. It receives role, sidecar and server (see _vllm.tpl).
  arenas     The staging pools and the store.
  minArenas  The same if the store is as small as it can turn out.
  disk       The disk tier with its indexes, or 0.
  heap       The process with its state for each block in memory and on disk, and at least 2Gi.
  sum        How arenas adds up, for messages.
*/}}
{{- define "kvferry.sidecarNeeds" -}}
{{- $sidecar := .sidecar -}}
{{- $server := .server -}}
{{- $hugePage := 2097152 -}}
{{- $store := include "kvferry.flag" (list $sidecar.args "--store-bytes") | default $sidecar.storeBytes -}}
{{- $store = $store | default (include "kvferry.option" (list $sidecar "--store-bytes")) -}}
{{- $store = include "kvferry.sizeBytes" (list "sidecar.storeBytes" $store) | int64 -}}
{{- $staging := include "kvferry.sizeBytes" (list "engine.connector.staging_bytes" $server.stagingBytes) | int64 -}}
{{- $poolsPerRank := $server.poolsPerRank | default 1 -}}
{{- $numPools := mul $server.ranks $poolsPerRank -}}
{{- $staging = div $staging $poolsPerRank -}}
{{- /* The first rank's pool starts with --pool-bytes. If that is not the default, so do the others. No pool shrinks. */ -}}
{{- $initial := include "kvferry.option" (list $sidecar "--pool-bytes") | default $server.poolBytes | default "1Gi" -}}
{{- $initial = include "kvferry.sizeBytes" (list "--pool-bytes" $initial) | int64 -}}
{{- if ne $initial 1073741824 }}{{ $staging = max $staging $initial }}{{ end -}}
{{- $sum := printf "%v x %s for staging" $numPools (include "kvferry.quantity" $staging) -}}
{{- $surplus := max 0 (sub $initial $staging) -}}
{{- with $surplus }}{{ $sum = printf "%s + %s by which the first pool is larger" $sum (include "kvferry.quantity" .) }}{{ end -}}
{{- if and $store $server.storeRanks -}}
{{- $sum = printf "%s + %v x %s for the store" $sum $server.storeRanks (include "kvferry.quantity" $store) -}}
{{- end -}}
{{- /* An arena takes whole pages. */ -}}
{{- $staging = div (add $staging $hugePage -1) $hugePage | mul $hugePage -}}
{{- $store = div (add $store $hugePage -1) $hugePage | mul $hugePage -}}
{{- $pools := mul (div (add $surplus $hugePage -1) $hugePage) $hugePage | add (mul $numPools $staging) -}}
{{- /* The model decides the size of a block, so this assumes that of a value's. A block in memory takes up to 256 bytes. */ -}}
{{- $blockBytes := 65536 -}}
{{- $heap := div (mul $server.storeRanks $store) $blockBytes | mul 256 | add 268435456 -}}
{{- $disk := 0 -}}
{{- if $sidecar.diskBytes -}}
{{- $disk = include "kvferry.flag" (list $sidecar.args "--disk-bytes") | default $sidecar.diskBytes -}}
{{- $disk = include "kvferry.sizeBytes" (list "sidecar.diskBytes" $disk) | mul $server.storeRanks -}}
{{- $heap = div $disk $blockBytes | mul 92 | add $heap -}}
{{- /* The margin is for the indexes and the file system. */ -}}
{{- $disk = add $disk (div $disk 16) 1073741824 -}}
{{- end -}}
arenas: "{{ add $pools (mul $server.storeRanks $store) }}"
minArenas: "{{ add $pools (mul $server.minStoreRanks $store) }}"
disk: "{{ $disk }}"
heap: "{{ max $heap 2147483648 }}"
sum: {{ quote $sum }}
{{- end }}

{{/*
Prints the size of storeBytes: auto. The scheduler needs it before the pod has a node, so it follows from the sidecar's huge pages,
memory request or memory limit, and is 16Gi without them. It receives role, sidecar and server.
*/}}
{{- define "kvferry.autoStoreBytes" -}}
{{- $given := .sidecar.resources | default dict -}}
{{- $budget := .sidecar.hugePages | default ($given.requests).memory | default ($given.limits).memory | default "auto" -}}
{{- if or (eq (toString $budget) "auto") (not .server.storeRanks) -}}
16Gi
{{- else -}}
{{- $bare := dict "role" .role "server" .server "sidecar" (omit .sidecar "storeBytes") -}}
{{- $needs := include "kvferry.sidecarNeeds" $bare | fromYaml -}}
{{- $taken := add $needs.arenas (.sidecar.hugePages | empty | ternary $needs.heap 0) -}}
{{- $room := sub (include "kvferry.quantityBytes" (list "The sidecar's memory" $budget)) $taken -}}
{{- /* The state of each block adds 1/256 to the heap. */ -}}
{{- $pages := div (sub $room (div $room 256)) (mul .server.storeRanks 2097152) -}}
{{- if lt $pages 1 -}}
{{- fail (printf "The %s sidecar needs %s without a store, so its %s leave nothing for sidecar.storeBytes=auto." .role (include "kvferry.quantity" $taken) (include "kvferry.text" $budget)) -}}
{{- end -}}
{{- include "kvferry.quantity" (mul $pages 2097152) -}}
{{- end -}}
{{- end }}

{{/* Prints the memory that a sidecar should request, in bytes. It receives sidecar and needs. */}}
{{- define "kvferry.sidecarMemory" -}}
{{- add .needs.heap (.sidecar.hugePages | empty | ternary .needs.arenas 0) -}}
{{- end }}

{{/* It receives root, role, sidecar and needs, and fails if a limit cannot hold the arenas. */}}
{{- define "kvferry.sidecarResources" -}}
{{- $given := .sidecar.resources | default dict -}}
{{- $rdma := .root.Values.rdma -}}
{{- $limits := dict -}}
{{- if $rdma.enabled -}}
{{- if not (or $rdma.resources $given.claims) }}{{ fail "rdma.enabled needs rdma.resources, the resource of your RDMA device plugin." }}{{ end -}}
{{- $limits = deepCopy $rdma.resources -}}
{{- end -}}
{{- $arenas := printf "The %s sidecar's arenas take up to %s (%s)" .role (include "kvferry.quantity" .needs.arenas) .needs.sum -}}
{{- $minMemory := 268435456 -}}
{{- with .sidecar.hugePages -}}
{{- $amount := eq (toString .) "auto" | ternary (include "kvferry.quantity" $.needs.arenas) . -}}
{{- $amount = get ($given.limits | default dict) "hugepages-2Mi" | default $amount -}}
{{- if lt (include "kvferry.quantityBytes" (list "sidecar.hugePages" $amount) | int64) (int64 $.needs.minArenas) -}}
{{- fail (printf "%s, but sidecar.hugePages is %s. Set it to auto, or lower the sizes." $arenas (include "kvferry.text" $amount)) -}}
{{- end -}}
{{- $_ := set $limits "hugepages-2Mi" $amount -}}
{{- else -}}
{{- $minMemory = add $minMemory .needs.minArenas -}}
{{- end -}}
{{- $memory := include "kvferry.sidecarMemory" . -}}
{{- $requests := dict "memory" (include "kvferry.quantity" $memory) -}}
{{- with ($given.limits).memory -}}
{{- $limit := include "kvferry.quantityBytes" (list "sidecar.resources.limits.memory" .) | int64 -}}
{{- if lt $limit (int64 $minMemory) -}}
{{- $why := $.sidecar.hugePages | empty | ternary (print $arenas ", and its process at least 256Mi") (printf "The %s sidecar's process takes at least 256Mi" $.role) -}}
{{- fail (printf "%s, but sidecar.resources.limits.memory is %s. Raise it to %s." $why (include "kvferry.text" .) $requests.memory) -}}
{{- end -}}
{{- if lt $limit (int64 $memory) }}{{ $_ := set $requests "memory" . }}{{ end -}}
{{- end -}}
{{- if and .sidecar.diskBytes (not (.sidecar.diskVolume).persistent) (not (get ($given.limits | default dict) "ephemeral-storage")) -}}
{{- $_ := set $requests "ephemeral-storage" (include "kvferry.diskSize" .) -}}
{{- end -}}
{{- mergeOverwrite (dict "limits" $limits "requests" $requests) $given | toJson -}}
{{- end }}

{{/* Prints the size of the disk tier's volume, and fails if that cannot hold the tier. It receives role, sidecar and needs. */}}
{{- define "kvferry.diskSize" -}}
{{- $needed := include "kvferry.quantity" .needs.disk -}}
{{- with (.sidecar.diskVolume).size -}}
{{- if lt (include "kvferry.quantityBytes" (list "sidecar.diskVolume.size" .) | int64) (int64 $.needs.disk) -}}
{{- fail (printf "The %s pool's disk tier needs %s for all ranks of a pod, but sidecar.diskVolume.size is %s." $.role $needed (include "kvferry.text" .)) -}}
{{- end -}}
{{- include "kvferry.text" . -}}
{{- else -}}
{{- $needed -}}
{{- end -}}
{{- end }}

{{/*
Warns if the engine's limit leaves a rank without a GPU. It receives role, engine, server and nics. The limit proves nothing if
it is 0 or counts another kind of device, or if ranks can get GPUs in another way.
*/}}
{{- define "kvferry.gpuWarning" -}}
{{- $given := .engine.resources | default dict -}}
{{- $name := .engine.gpuResource | default "" -}}
{{- $limit := get ($given.limits | default dict) $name | int -}}
{{- $hasOthers := or $given.claims .nics.privileged (regexMatch `_VISIBLE_DEVICES"|["=]ray"` (list .engine.env .engine.args | toJson)) -}}
{{- if and (has $name (list "nvidia.com/gpu" "amd.com/gpu")) (gt $limit 0) (lt $limit (int .server.ranks)) (not $hasOthers) -}}
WARNING: Each {{ .role }} pod runs {{ .server.ranks }} ranks, but engine.resources.limits gives it {{ $limit }} of {{ $name }}.
Its engine will not start. Remove that limit, or spread the ranks with engine.nodes.
{{- end -}}
{{- end }}

{{/* It receives engine, server and nics. Kubernetes requests the limit of a resource that has no request. */}}
{{- define "kvferry.engineResources" -}}
{{- $given := .engine.resources | default dict -}}
{{- $limits := .nics.resources | default dict | deepCopy -}}
{{- with .engine.gpuResource }}{{ $_ := set $limits . $.server.ranks }}{{ end -}}
{{- /* Each rank and each scheduler polls on a core of its own. */ -}}
{{- $requests := dict "cpu" (add .server.ranks .server.schedulers) "memory" (printf "%dGi" (add 4 (mul 4 .server.ranks))) -}}
{{- range $name, $_ := $given.limits }}{{ $_ := unset $requests $name }}{{ end -}}
{{- mergeOverwrite (dict "limits" $limits "requests" $requests) $given | toJson -}}
{{- end }}

{{/*
Prints the bytes that a router needs apart from request bodies: 330 MiB, and 0.91 MiB for each instance. Instances count in steps
of 200, so that scaling a pool seldom restarts the routers. The argument is all values.
*/}}
{{- define "kvferry.routerBaseMemory" -}}
{{- $instances := 0 -}}
{{- range include "kvferry.roles" . | fromJsonArray -}}
{{- $pool := get $ . | default dict -}}
{{- $instances = and ($pool.autoscaling).enabled ($pool.autoscaling).maxReplicas | default $pool.replicas | default 1 | add $instances -}}
{{- end -}}
{{- div (add $instances 199) 200 | mul 182 | add 330 | mul 1048576 -}}
{{- end }}

{{/*
Prints the router's resources, and the args that keep the request bodies in flight within its memory limit. An open request
takes up to 1.3 times its body. The argument is all values.
*/}}
{{- define "kvferry.routerMemory" -}}
{{- $given := .router.resources | default dict -}}
{{- $base := include "kvferry.routerBaseMemory" . -}}
{{- $bound := include "kvferry.option" (list .router "--max-inflight-bytes") -}}
{{- $memory := include "kvferry.sizeBytes" (list "--max-inflight-bytes" ($bound | default "1Gi")) | mulf 1.3 | add $base -}}
{{- $request := include "kvferry.quantity" $memory -}}
{{- $args := list -}}
{{- with ($given.limits).memory -}}
{{- $limit := include "kvferry.quantityBytes" (list "router.resources.limits.memory" .) | int64 -}}
{{- if lt $limit $memory -}}
{{- $request = . -}}
{{- $room := divf (sub $limit $base) 1.3 | max (div $limit 4) -}}
{{- if not $bound }}{{ $args = list (printf "--max-inflight-bytes=%d" $room) }}{{ end -}}
{{- end -}}
{{- end -}}
{{- dict "args" $args "resources" (mergeOverwrite (dict "requests" (dict "memory" $request)) $given) | toJson -}}
{{- end }}
