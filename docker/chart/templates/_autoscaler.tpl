{{/* A KEDA ScaledObject that keeps a pool's utilization at its target. The argument is the pool's description. */}}
{{- define "kvferry.autoscaler" -}}
{{- $all := .root.Values -}}
{{- $scaling := .values.autoscaling -}}
{{- $name := include "kvferry.name" .root -}}
{{- $url := required (printf "%s.autoscaling needs monitoring.prometheusUrl." .role) $all.monitoring.prometheusUrl -}}
{{- if not (or $scaling.query $all.monitoring.serviceMonitor) -}}
{{- fail (printf "%s.autoscaling needs monitoring.serviceMonitor, or a query for the labels of your own scrape job." .role) -}}
{{- end -}}
{{- $min := kindIs "invalid" $scaling.minReplicas | ternary 1 $scaling.minReplicas | int -}}
{{- if lt (int $scaling.maxReplicas) $min -}}
{{- fail (printf "Set %s.autoscaling.maxReplicas to at least minReplicas, which is %d." .role $min) -}}
{{- end -}}
{{- $labels := printf "{namespace=%q,service=\"%s-router\",role=%q}" .root.Release.Namespace $name .role -}}
{{- /* A prefill pool's pressure is its backlog, so a target for that is no utilization. It cannot follow a pool to zero. */ -}}
{{- $followsPressure := or $scaling.query (and (eq .role "prefill") $scaling.target $min) -}}
{{- /* Routers are averaged first, so that neither their number nor their age affects the result. */ -}}
{{- $query := printf "avg_over_time(sum(avg by (model) (kvferry_pool_needed_instances%s))[2m:10s])" $labels -}}
{{- if $followsPressure -}}
{{- $query = $scaling.query | default (printf "avg_over_time(max(avg by (model) (kvferry_pool_pressure%s))[2m:10s])" $labels) -}}
{{- end -}}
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
      {{- /* The pressure is a mean over the instances. When more become ready, the autoscaler multiplies its past values by them. */}}
      metricType: {{ if $followsPressure }}Value{{ else }}AverageValue{{ end }}
      metadata:
        serverAddress: {{ quote $url }}
        query: {{ quote $query }}
        threshold: {{ $scaling.target | default (and $scaling.query (eq .role "prefill") | empty | ternary 0.7 0.3) | quote }}
        ignoreNullValues: "false" # A missing series must not shrink the pool.
{{- end }}

{{/* Returns "true" if an autoscaler may remove the last pod of a role. The argument is the values. */}}
{{- define "kvferry.scalesToZero" -}}
{{- $values := . -}}
{{- $scalesToZero := false -}}
{{- range include "kvferry.roles" $values | fromJsonArray -}}
{{- $scaling := (index $values .).autoscaling | default dict -}}
{{- $scalesToZero = or $scalesToZero (and $scaling.enabled (eq (toString $scaling.minReplicas) "0")) -}}
{{- end -}}
{{- if $scalesToZero }}true{{ end -}}
{{- end }}
