{{/* The sidecar container. The argument is the pool's description. */}}
{{- define "kvferry.sidecar" -}}
{{- $rdma := .root.Values.rdma -}}
{{- $host := eq .root.Values.ipFamily "IPv6" | ternary "[$(POD_IP)]" "$(POD_IP)" -}}
{{- if and (or .sidecar.diskBytes .sidecar.objectUrl) (not .sidecar.storeBytes) -}}
{{- fail (printf "The %s pool's sidecar.diskBytes and sidecar.objectUrl need sidecar.storeBytes." .role) -}}
{{- end -}}
name: sidecar
{{- if .isSidecarNative }}
restartPolicy: Always
{{- else }}
{{- /* Kubernetes stops a regular container at the same time as the engine. */}}
{{ include "kvferry.drainHook" . }}
{{- end }}
{{ include "kvferry.image" (list .root "daemon" .sidecar) }}
{{- if $rdma.enabled }}
{{- /* A non-root process loses added capabilities on exec, unless the program has them as file capabilities. */}}
command: [setpriv-ipc-lock, --inh-caps=+ipc_lock, --ambient-caps=+ipc_lock, kvferry, daemon]
{{- else }}
command: [kvferry, daemon]
{{- end }}
args:
  - --node=$(POD_NAME)
  {{- /* A sidecar with a role announces the API server beside it. */}}
  {{- if .isLeader }}
  - --role={{ .role }}
  {{- end }}
  - --socket-dir=/run/kvferry
  - --listen={{ $host }}:7100
  - --data-listen={{ $host }}:7200
  - --metrics-listen={{ $host }}:9410
  {{- /* Pods cannot reach each other's sockets, so shared memory is not an option. */}}
  - --path={{ $rdma.enabled | ternary ($rdma.allowTcpFallback | ternary "allow=rdma,tcp" "rdma") "tcp" }}
  {{- range $name, $value := omit $rdma "enabled" "resources" "allowTcpFallback" }}
  {{- with and $rdma.enabled (join "," $value) }}
  - {{ printf "--rdma-%s=%s" (kebabcase $name) . | quote }}
  {{- end }}
  {{- end }}
  {{- with .server.poolBytes }}
  - --pool-bytes={{ . }}
  - --grow-pool
  {{- end }}
  {{- with .sidecar.storeBytes }}
  - --store-bytes={{ include "kvferry.text" . }}
  {{- end }}
  {{- with .sidecar.diskBytes }}
  - --disk-dir=/var/cache/kvferry/blocks
  - --disk-bytes={{ include "kvferry.text" . }}
  {{- end }}
  {{- with .sidecar.maxSendRate }}
  - {{ print "--max-send-rate=" (include "kvferry.text" .) | quote }}
  {{- end }}
  {{- with .sidecar.objectUrl }}
  - {{ print "--object-url=" . | quote }}
  {{- end }}
  {{- if .sidecar.hugePages }}
  - --arena-dir=/hugepages
  {{- end }}
  {{- include "kvferry.args" .sidecar.args | indent 2 }}
env:
  - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  {{- if not (has (quote .sidecar.rack) (list "" (quote ""))) }}
  - {name: KVFERRY_RACK, value: {{ quote .sidecar.rack }}}
  {{- else if .sidecar.rackLabel }}
  - {name: KVFERRY_RACK, valueFrom: {fieldRef: {fieldPath: "metadata.labels['{{ .sidecar.rackLabel }}']"}}}
  {{- end }}
  {{- include "kvferry.memberEnv" .root | nindent 2 }}
  {{- include "kvferry.entries" .sidecar.env | nindent 2 }}
envFrom: {{ toJson .sidecar.envFrom }}
ports:
  - {name: control, containerPort: 7100}
  - {name: data, containerPort: 7200}
  - {name: metrics, containerPort: 9410}
startupProbe: {httpGet: {path: /health, port: metrics}, periodSeconds: 2, failureThreshold: 150, {{ include "kvferry.probeGrace" . }}}
livenessProbe: {httpGet: {path: /health, port: metrics}, timeoutSeconds: 5, failureThreshold: 6, {{ include "kvferry.probeGrace" . }}}
readinessProbe: {httpGet: {path: /ready, port: metrics}, periodSeconds: 5, timeoutSeconds: 5}
resources: {{ include "kvferry.sidecarResources" . }}
securityContext:
  readOnlyRootFilesystem: true
  {{- include "kvferry.restricted" ($rdma.enabled | ternary (list "IPC_LOCK") list) | nindent 2 }}
volumeMounts:
  - {name: sockets, mountPath: /run/kvferry}
  {{- include "kvferry.memberMounts" .root | nindent 2 }}
  {{- if .sidecar.diskBytes }}
  - {name: disk, mountPath: /var/cache/kvferry}
  {{- end }}
  {{- if .sidecar.hugePages }}
  - {name: hugepages, mountPath: /hugepages}
  {{- end }}
  {{- include "kvferry.entries" .sidecar.volumeMounts | nindent 2 }}
{{- end }}
