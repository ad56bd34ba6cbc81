{{- $_ := required "Set model.name to a Hugging Face model ID or a path." .Values.model.name }}
{{- include "kvferry.checkDevicePaths" . }}
{{- range $role := include "kvferry.roles" .Values | fromJsonArray }}
{{- $pool := dict "root" $ "role" $role "isLeader" true }}
{{- include "kvferry.describePool" $pool }}
{{- $engine := $pool.engine }}
{{- $workload := include "kvferry.workload" $pool | fromJson }}
{{- $claims := include "kvferry.claimTemplates" $pool }}
{{- $isScaled := ($pool.values.autoscaling).enabled }}
---
apiVersion: {{ $workload.apiVersion }}
kind: {{ $workload.kind }}
metadata: {{ set (include "kvferry.metadata" (list $ $role) | fromYaml) "name" $workload.name | toJson }}
spec:
  {{- if not (or $isScaled (kindIs "invalid" $pool.values.replicas)) }}
  replicas: {{ $pool.values.replicas }}
  {{- end }}
  {{- if eq $workload.kind "LeaderWorkerSet" }}
  {{- $worker := dict "root" $ "role" $role "isLeader" false }}
  {{- include "kvferry.describePool" $worker }}
  {{- /* The leader is ready only once all ranks have joined it. */}}
  startupPolicy: LeaderCreated
  rolloutStrategy: {type: RollingUpdate, rollingUpdateConfiguration: {{ toJson $engine.rollingUpdate }}}
  leaderWorkerTemplate:
    size: {{ $pool.nodes }}
    restartPolicy: RecreateGroupOnPodRestart
    leaderTemplate: {{- include "kvferry.enginePod" $pool | include "kvferry.withOverrides" | nindent 6 }}
    workerTemplate: {{- include "kvferry.enginePod" $worker | include "kvferry.withOverrides" | nindent 6 }}
    {{- with $claims }}
    volumeClaimTemplates: {{- indent 6 . }}
    {{- end }}
  {{- else }}
  {{- /* Routers must discover a new pod before an old one drains. */}}
  minReadySeconds: 10
  {{- if $claims }}
  serviceName: {{ $workload.name }}
  podManagementPolicy: Parallel
  {{- /* A StatefulSet cannot surge, so it always replaces at least one pod at a time. */}}
  {{- $unavailable := ($engine.rollingUpdate).maxUnavailable }}
  {{- if and $unavailable (not (has (toString $unavailable) (list "0" "0%"))) }}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: {{ toJson $unavailable }}}}
  {{- end }}
  volumeClaimTemplates: {{- indent 4 $claims }}
  {{- else }}
  progressDeadlineSeconds: {{ include "kvferry.startupSeconds" $pool | add 600 }}
  strategy: {rollingUpdate: {{ toJson $engine.rollingUpdate }}}
  {{- end }}
  selector:
    matchLabels: {{- include "kvferry.selector" (list $ $role) | nindent 6 }}
  template: {{- include "kvferry.enginePod" $pool | include "kvferry.withOverrides" | nindent 4 }}
  {{- end }}
{{- $awaitsReplacement := include "kvferry.replacementSeconds" $pool }}
{{- if $awaitsReplacement }}
{{ include "kvferry.replacementServices" $pool }}
{{- end }}
{{- if $isScaled }}
---
{{ include "kvferry.autoscaler" $pool }}
{{- end }}
{{- if $.Values.networkPolicy.enabled }}
{{- $controlPort := include "kvferry.sidecarPort" (list $pool "--listen" 7100) }}
{{- $dataPort := include "kvferry.sidecarPort" (list $pool "--data-listen" 7200) }}
---
{{ include "kvferry.networkPolicy" (list $ $role) }}
    - from: [{{ include "kvferry.peers" (list $ "router") }}]
      ports:
        - {port: {{ $controlPort }}}
        - {port: 8000}
        {{ include "kvferry.eventPorts" $pool }}
    - from: [{{ include "kvferry.peers" (prepend (include "kvferry.engineComponents" $.Values | fromJsonArray) $) }}]
      ports:
        {{- range concat (list $controlPort $dataPort) $pool.server.peerPorts }}
        - {port: {{ . }}}
        {{- end }}
        {{- if include "kvferry.usesNixl" $engine }}
        - {{ include "kvferry.ucxPorts" $pool }}
        {{- end }}
    {{- if $awaitsReplacement }}
    - from: [{{ include "kvferry.peers" (list $ $role) }}]
      ports: [{port: 7101}]
    {{- end }}
    {{- if gt $pool.nodes 1 }}
    {{- /* NCCL, Gloo and the engine's message queues listen on random ports. */}}
    - from: [{{ include "kvferry.peers" (list $ $role) }}]
    {{- end }}
    {{- if and $.Values.monitoring.serviceMonitor $.Values.networkPolicy.monitoring }}
    - from: {{ toJson $.Values.networkPolicy.monitoring }}
      ports: [{port: 8000}, {port: 9410}]
    {{- end }}
{{- end }}
{{- end }}
