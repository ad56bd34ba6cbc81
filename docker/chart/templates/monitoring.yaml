{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.serviceMonitor }}
{{- /* These Services exist only for scraping. Routers find the engines through the directory. */}}
{{- range include "kvferry.roles" .Values | fromJsonArray }}
---
apiVersion: v1
kind: Service
metadata: {{- include "kvferry.metadata" (list $ .) | nindent 2 }}
spec:
  clusterIP: None
  selector: {{- include "kvferry.selector" (list $ .) | nindent 4 }}
  {{- /* A headless vLLM pod has no port named http, so it is not scraped there. */}}
  ports: [{name: engine, port: 8000, targetPort: http}, {name: sidecar, port: 9410}]
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "kvferry.metadata" (list . "metrics") | nindent 2 }}
    {{- include "kvferry.entries" $monitoring.labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "kvferry.releaseLabels" . | nindent 6 }}
  endpoints:
    - {port: engine, interval: {{ $monitoring.interval }}}
    - {port: sidecar, interval: {{ $monitoring.interval }}}
    - port: api
      interval: {{ $monitoring.interval }}
      {{- if eq (include "kvferry.scheme" .) "https" }}
      scheme: https
      tlsConfig:
        serverName: {{ include "kvferry.name" . }}-router
        ca: {secret: {name: {{ include "kvferry.tlsSecret" (list . "https") | quote }}, key: ca.crt}}
      {{- end }}
{{- end }}
{{- if $monitoring.prometheusRule }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "kvferry.metadata" (list . "alerts") | nindent 2 }}
    {{- include "kvferry.entries" $monitoring.labels | nindent 4 }}
spec: {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if $monitoring.grafanaDashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "kvferry.metadata" (list . "dashboard") | nindent 2 }}
    grafana_dashboard: "1"
data:
  kvferry.json: {{ .Files.Get "files/grafana-dashboard.json" | toJson }}
{{- end }}
