{{- $router := .Values.router }}
{{- $scheme := include "kvferry.scheme" . }}
{{- $startupSeconds := 0 }}
{{- range include "kvferry.roles" .Values | fromJsonArray }}
{{- $pool := dict "root" $ "role" . "isLeader" true }}
{{- include "kvferry.describePool" $pool }}
{{- $startupSeconds = include "kvferry.startupSeconds" $pool | max $startupSeconds }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "kvferry.metadata" (list . "router") | nindent 2 }}
spec:
  {{- if not (kindIs "invalid" $router.replicas) }}
  replicas: {{ $router.replicas }}
  {{- end }}
  {{- /* A router is ready only once the engines are. */}}
  progressDeadlineSeconds: {{ add $startupSeconds 600 }}
  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  selector:
    matchLabels: {{- include "kvferry.selector" (list . "router") | nindent 6 }}
  template: {{- include "kvferry.routerPod" . | include "kvferry.withOverrides" | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "kvferry.metadata" (list . "router") | nindent 2 }}
  annotations: {{ toJson $router.service.annotations }}
spec:
  type: {{ $router.service.type }}
  sessionAffinity: {{ $router.service.sessionAffinity }}
  selector: {{- include "kvferry.selector" (list . "router") | nindent 4 }}
  ports: [{name: api, port: {{ $router.service.port }}, targetPort: api, appProtocol: {{ $scheme }}}]
{{- if .Values.networkPolicy.enabled }}
---
{{ include "kvferry.networkPolicy" (list . "router") }}
    - ports: [{port: 8000}]
      {{- with .Values.networkPolicy.clients }}
      {{- $verify := printf "[%s]" (include "kvferry.peers" (list $ "verify")) | fromYamlArray }}
      from: {{ concat . ($.Values.monitoring.serviceMonitor | ternary $.Values.networkPolicy.monitoring list) $verify | toJson }}
      {{- end }}
{{- end }}
