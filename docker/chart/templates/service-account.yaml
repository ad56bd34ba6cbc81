{{- if (.Values.serviceAccount).create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- set (include "kvferry.metadata" (list . "account") | fromYaml) "name" (include "kvferry.serviceAccount" .) | toYaml | nindent 2 }}
  annotations: {{ .Values.serviceAccount.annotations | default dict | toJson }}
automountServiceAccountToken: false
{{- end }}
