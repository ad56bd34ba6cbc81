{{- if .Values.podDisruptionBudget.enabled }}
{{- range prepend (include "kvferry.roles" .Values | fromJsonArray) "router" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "kvferry.metadata" (list $ .) | nindent 2 }}
spec:
  maxUnavailable: {{ $.Values.podDisruptionBudget.maxUnavailable }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "kvferry.selector" (list $ .) | nindent 6 }}
{{- end }}
{{- end }}
