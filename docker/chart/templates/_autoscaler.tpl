{{/* A KEDA ScaledObject that keeps a pool's pressure at its target. The argument is the pool's description. */}}
{{- define "kvferry.autoscaler" -}}
{{- $all := .root.Values -}}
{{- $scaling := .values.autoscaling -}}
{{- $name := include "kvferry.name" .root -}}
{{- $url := required (printf "%s.autoscaling needs monitoring.prometheusUrl." .role) $all.monitoring.prometheusUrl -}}
{{- if not (or $scaling.query $all.monitoring.serviceMonitor) -}}
{{- fail (printf "%s.autoscaling needs monitoring.serviceMonitor, or a query for the labels of your own scrape job." .role) -}}
{{- end -}}
{{- $min := $scaling.minReplicas | default 1 | int -}}
{{- if lt (int $scaling.maxReplicas) $min -}}
{{- fail (printf "Set %s.autoscaling.maxReplicas to at least minReplicas, which is %d." .role $min) -}}
{{- end -}}
{{- $series := printf "kvferry_pool_pressure{namespace=%q,service=\"%s-router\",role=%q}" .root.Release.Namespace $name .role -}}
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {{- include "kvferry.metadata" (list .root .role) | nindent 2 }}
spec:
  scaleTargetRef: {{ include "kvferry.workload" . }}
  minReplicaCount: {{ $min }}
  maxReplicaCount: {{ $scaling.maxReplicas }}
  advanced:
    horizontalPodAutoscalerConfig:
      name: {{ $name }}-{{ .role }} # KEDA's own prefix can make the name too long.
      {{- with $scaling.behavior }}
      behavior: {{ toJson . }}
      {{- end }}
  triggers:
    - type: prometheus
      metricType: Value # The pressure is already a mean over the instances.
      metadata:
        serverAddress: {{ quote $url }}
        {{- /* Routers are averaged first, so that neither their number nor their age affects the result. */}}
        query: {{ $scaling.query | default (printf "avg_over_time(max(avg by (model) (%s))[2m:10s])" $series) | quote }}
        threshold: {{ $scaling.target | default (eq .role "prefill" | ternary 0.3 0.7) | quote }}
        ignoreNullValues: "false" # A missing series must not shrink the pool.
{{- end }}
