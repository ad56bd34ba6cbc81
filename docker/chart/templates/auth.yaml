{{- if not .Values.auth.existingSecret }}
{{- /* An upgrade keeps the keys. */}}
{{- $previous := (lookup "v1" "Secret" .Release.Namespace (include "kvferry.authSecret" .)).data | default dict }}
{{- $keys := dict }}
{{- range list "user-key" "admin-key" "audit-key" "engine-api-key" "engine-admin-key" "redis-password" }}
{{- $_ := set $keys . (get $previous . | default (randAlphaNum 40 | b64enc)) }}
{{- end }}
{{- $file := "" }}
{{- range list "user" "admin" }}
{{- $digest := get $keys (print . "-key") | b64dec | sha256sum }}
{{- $file = printf "%s[[keys]]\nname = %q\nrole = %q\nsha256 = %q\n\n" $file . . $digest }}
{{- end }}
apiVersion: v1
kind: Secret
metadata: {{- include "kvferry.metadata" (list . "auth") | nindent 2 }}
data:
  {{- toYaml $keys | nindent 2 }}
  api-keys.toml: {{ b64enc $file }}
{{- end }}
