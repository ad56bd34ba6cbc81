{{/*
Prints how long the last ready pod of a pool may serve on while its replacement starts, or nothing. Only a Deployment starts a
replacement before the pod has gone. The argument is the pool's description.
*/}}
{{- define "kvferry.replacementSeconds" -}}
{{- if eq (include "kvferry.workload" . | fromJson).kind "Deployment" -}}
{{- with .root.Values.drainSeconds }}{{ div . 2 }}{{ else }}{{ include "kvferry.startupSeconds" $ }}{{ end -}}
{{- end -}}
{{- end }}

{{/* The start of the names of the Services below. The argument is the pool's description. */}}
{{- define "kvferry.replacementPrefix" -}}
{{- $name := include "kvferry.name" .root -}}
{{- if gt (len $name) 49 }}{{ $name = print (trunc 41 $name) (sha256sum $name | trunc 8) }}{{ end -}}
{{ $name }}-{{ .role }}
{{- end }}

{{/* The Services in which files/await_replacement.py looks for other pods. The argument is the pool's description. */}}
{{- define "kvferry.replacementServices" -}}
{{- range list "ready" "all" }}
{{- $name := printf "%s-%s" (include "kvferry.replacementPrefix" $) . }}
---
apiVersion: v1
kind: Service
metadata: {{ set (include "kvferry.metadata" (list $.root $.role) | fromYaml) "name" $name | toJson }}
spec:
  clusterIP: None
  publishNotReadyAddresses: {{ eq . "all" }}
  selector: {{- include "kvferry.selector" (list $.root $.role) | nindent 4 }}
  ports: [{name: leaving, port: 7101}]
{{- end }}
{{- end }}
