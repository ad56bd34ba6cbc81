{{/* Fails unless the pools' device paths can work together, and the pods get what the paths need. The argument is the root. */}}
{{- define "kvferry.checkDevicePaths" -}}
{{- $paths := list -}}
{{- $choices := list -}}
{{- range $role := include "kvferry.roles" .Values | fromJsonArray -}}
{{- $engine := mergeOverwrite (deepCopy $.Values.engine) (get $.Values $role | default dict | dig "engine" dict | deepCopy) -}}
{{- $path := $engine.connector.device_path | default "staged" -}}
{{- $paths = append $paths $path -}}
{{- $choices = append $choices (printf "%s for %s" $path $role) -}}
{{- if and (eq $path "rdma") (not $.Values.rdma.enabled) -}}
{{- fail "engine.connector.device_path=rdma needs rdma.enabled." -}}
{{- end -}}
{{- /* A non-root process loses IPC_LOCK on exec. The sidecar's launcher keeps it, but would drop the engine's LD_LIBRARY_PATH. */ -}}
{{- if and (include "kvferry.engineUsesNics" $engine) (or ($.Values.nixl).resources ($.Values.nixl).privileged) (not $engine.runAsRoot) -}}
{{- fail "nixl.resources and nixl.privileged need engine.runAsRoot, because only root keeps the IPC_LOCK capability." -}}
{{- end -}}
{{- end -}}
{{- $distinct := without (uniq $paths) "auto" -}}
{{- if gt (len $distinct) 1 -}}
{{- fail (printf "engine.connector.device_path is %s. Use one value, or auto." (join " but " $choices)) -}}
{{- end -}}
{{- end }}

{{/* Prints "true" if an engine may use NIXL. The argument is the pool's merged engine values. */}}
{{- define "kvferry.usesNixl" -}}
{{- if has .connector.device_path (list "auto" "nixl") }}true{{ end -}}
{{- end }}

{{/* Prints "true" if an engine gets the NICs in the nixl values: for NIXL, or for NCCL between its nodes. */}}
{{- define "kvferry.engineUsesNics" -}}
{{- if or (include "kvferry.usesNixl" .) (gt (int .nodes) 1) }}true{{ end -}}
{{- end }}
