{{/* UCX listens on a random TCP port per rank and interface, unless it is given a range. The argument is the pool's description. */}}
{{- define "kvferry.ucxPorts" -}}
{{- $given := include "kvferry.variable" (list .engine.env "UCX_TCP_PORT_RANGE") | regexFind "^[1-9][0-9]*(-[0-9]+)?$" -}}
{{- $ports := $given | default "7300-7799" | splitList "-" -}}
{port: {{ first $ports }}, endPort: {{ last $ports }}}
{{- end }}

{{/* The pod template of an engine and its sidecar. The argument is the pool's description. */}}
{{- define "kvferry.enginePod" -}}
{{- $engine := .engine -}}
{{- $pod := deepCopy .values.pod -}}
{{- if not .isSidecarNative }}{{ $_ := merge $pod.annotations (dict "kubectl.kubernetes.io/default-container" "engine") }}{{ end -}}
{{- $spec := $pod.spec | default dict -}}
{{- $_ := set $pod "spec" (omit $spec "initContainers") -}}
{{- if not (or .root.Values.drainSeconds (hasKey $spec "terminationGracePeriodSeconds")) -}}
{{- $grace := add (include "kvferry.graceSeconds" (list .root .role)) (include "kvferry.replacementSeconds" .) -}}
{{- $_ := set $pod.spec "terminationGracePeriodSeconds" $grace -}}
{{- end -}}
{{ include "kvferry.pod" (list .root .role $pod) }}
  {{- /* The user's init containers come first, so that the sidecar finds any device or volume that they prepare. */}}
  {{- if or $spec.initContainers .isSidecarNative }}
  initContainers: {{- include "kvferry.entries" $spec.initContainers | nindent 4 }}
  {{- end }}
  {{- if not .isSidecarNative }}
  containers:
  {{- end }}
    - {{ include "kvferry.sidecar" . | indent 6 | trim }}
  {{- if .isSidecarNative }}
  containers:
  {{- end }}
    - {{ include "kvferry.engineContainer" . | indent 6 | trim }}
    {{- include "kvferry.entries" $spec.containers | nindent 4 }}
  volumes:
    - {name: sockets, emptyDir: {}}
    - {name: shm, emptyDir: {medium: Memory, sizeLimit: {{ toJson $engine.shmSize }}}}
    {{- if $engine.cacheClaim }}
    - {name: cache, persistentVolumeClaim: {claimName: {{ quote $engine.cacheClaim }}}}
    {{- else if not ($engine.cacheVolume).persistent }}
    - {name: cache, emptyDir: {{ with ($engine.cacheVolume).size }}{sizeLimit: {{ toJson . }}}{{ else }}{}{{ end }}}
    {{- end }}
    {{- if and .sidecar.diskBytes (not (.sidecar.diskVolume).persistent) }}
    - {name: disk, emptyDir: {sizeLimit: {{ include "kvferry.diskSize" . | quote }}}}
    {{- end }}
    {{- if .sidecar.hugePages }}
    - {name: hugepages, emptyDir: {medium: HugePages-2Mi}}
    {{- end }}
    {{- include "kvferry.memberVolumes" (list .root "sidecar") | nindent 4 }}
    {{- include "kvferry.ownVolumes" $pod | nindent 4 }}
{{- end }}

{{- define "kvferry.engineContainer" -}}
{{- $values := .root.Values -}}
{{- $engine := .engine -}}
{{- $server := .server -}}
name: engine
{{ include "kvferry.image" (list .root $engine.kind $engine) }}
command: {{ toJson $server.command }}
args: {{- include "kvferry.args" (concat $server.args $engine.args $server.finalArgs) | indent 2 }}
env:
  - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  - {name: HOME, value: /var/cache/engine}
  {{- /* PyTorch needs a user name, and the image may have none for this UID. */}}
  - {name: USER, value: kvferry}
  {{- if $values.auth.enabled }}
  - name: {{ $server.apiKeyEnv }}
    valueFrom: {secretKeyRef: {name: {{ include "kvferry.authSecret" .root | quote }}, key: engine-api-key}}
  {{- end }}
  {{- include "kvferry.auditKeyEnv" .root | nindent 2 }}
  {{- with $values.model.hfTokenSecret }}
  - name: HF_TOKEN
    valueFrom: {secretKeyRef: {name: {{ quote . }}, key: HF_TOKEN}}
  {{- end }}
  {{- if $server.startupEnv }}
  - {name: {{ $server.startupEnv }}, value: {{ include "kvferry.startupSeconds" . | quote }}}
  {{- end }}
  {{- if include "kvferry.usesNixl" $engine }}
  {{- $ports := include "kvferry.ucxPorts" . | fromYaml }}
  - {name: UCX_TCP_PORT_RANGE, value: {{ $ports.port }}-{{ $ports.endPort }}}
  {{- end }}
  {{- include "kvferry.entries" (concat $server.env $engine.env) | nindent 2 }}
envFrom: {{ toJson $engine.envFrom }}
{{- with $server.healthPath }}
ports: [{name: http, containerPort: 8000}]
startupProbe:
  httpGet: {path: {{ . }}, port: http}
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: {{ div (include "kvferry.startupSeconds" $) 5 }}
  {{ include "kvferry.probeGrace" . }}
livenessProbe: {httpGet: {path: {{ . }}, port: http}, timeoutSeconds: 10, failureThreshold: 6, {{ include "kvferry.probeGrace" . }}}
readinessProbe: {httpGet: {path: {{ . }}, port: http}, timeoutSeconds: 10}
{{- end }}
{{- /* The hook is on the engine, so that it receives SIGTERM only after the drain. */}}
{{ include "kvferry.drainHook" . }}
resources: {{ include "kvferry.engineResources" . }}
securityContext:
  {{- if $engine.runAsRoot }}
  runAsNonRoot: false
  runAsUser: 0
  {{- end }}
  {{- if .nics.privileged }}
  privileged: true
  {{- else }}
  {{- /* Root needs DAC_OVERRIDE to enter the sidecar's private directory. */}}
  {{- $capabilities := list (and $engine.runAsRoot "DAC_OVERRIDE") (and .nics.resources "IPC_LOCK") | compact }}
  {{- include "kvferry.restricted" $capabilities | nindent 2 }}
  {{- end }}
volumeMounts:
  - {name: sockets, mountPath: /run/kvferry}
  - {name: shm, mountPath: /dev/shm}
  - {name: cache, mountPath: /var/cache/engine}
  {{- include "kvferry.entries" $engine.volumeMounts | nindent 2 }}
{{- end }}
