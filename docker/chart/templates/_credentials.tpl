{{- define "kvferry.hasTls" -}}
{{- if ne .Values.tls.source "none" }}true{{ end -}}
{{- end }}

{{- define "kvferry.scheme" -}}
{{- if and (include "kvferry.hasTls" .) .Values.tls.https }}https{{ else }}http{{ end -}}
{{- end }}

{{- define "kvferry.authSecret" -}}
{{- .Values.auth.existingSecret | default (print (include "kvferry.name" .) "-auth") -}}
{{- end }}

{{/* Routers and engines share this key. If an existing Secret lacks it, they run without audits. */}}
{{- define "kvferry.auditKeyEnv" -}}
- name: KVFERRY_AUDIT_KEY
  valueFrom: {secretKeyRef: {name: {{ include "kvferry.authSecret" . | quote }}, key: audit-key, optional: true}}
{{- end }}

{{/*
SGLang refuses adapter and weight updates unless it has an admin key, and routers send it with their own such calls.
A container's own variable replaces this one. Arguments: root, the container's values.
*/}}
{{- define "kvferry.sglangAdminKeyEnv" -}}
{{- $root := first . -}}
{{- $isWanted := $root.Values.auth.enabled -}}
{{- range (last .).env }}{{ if eq .name "SGLANG_ADMIN_API_KEY" }}{{ $isWanted = false }}{{ end }}{{ end -}}
{{- if $isWanted -}}
- name: SGLANG_ADMIN_API_KEY
  valueFrom: {secretKeyRef: {name: {{ include "kvferry.authSecret" $root | quote }}, key: engine-admin-key, optional: true}}
{{- end -}}
{{- end }}

{{/* Arguments: root, a key of tls.secrets. */}}
{{- define "kvferry.tlsSecret" -}}
{{- $root := first . -}}
{{- $existing := get $root.Values.tls.secrets (last .) -}}
{{- if eq $root.Values.tls.source "existing" -}}
{{- required (printf "tls.source=existing needs tls.secrets.%s." (last .)) $existing -}}
{{- else -}}
{{- $existing | default (printf "%s-%s-tls" (include "kvferry.name" $root) (last .)) -}}
{{- end -}}
{{- end }}

{{/* The rest is shared by routers and sidecars. As variables, these options also apply to `kubectl exec ... kvferry doctor`. */}}
{{- define "kvferry.memberEnv" -}}
{{- $url := printf "://kvferry@%s-redis:6379?password_file=/run/secrets/redis/password" (include "kvferry.name" .) -}}
{{- if include "kvferry.hasTls" . -}}
{{- $url = printf "rediss%s&ssl_ca_certs=%[2]s/ca.crt&ssl_certfile=%[2]s/tls.crt&ssl_keyfile=%[2]s/tls.key" $url "/run/secrets/mtls" -}}
- {name: KVFERRY_MTLS_DIR, value: /run/secrets/mtls}
{{- else -}}
{{- $url = print "redis" $url -}}
- {name: KVFERRY_INSECURE, value: "1"}
{{- end }}
- {name: KVFERRY_DIRECTORY, value: {{ .Values.redis.external.url | default $url | quote }}}
- {name: KVFERRY_LOG_FORMAT, value: {{ .Values.logFormat }}}
{{- end }}

{{- define "kvferry.memberMounts" -}}
- {name: tmp, mountPath: /tmp}
{{- if include "kvferry.hasTls" . }}
- {name: mtls, mountPath: /run/secrets/mtls, readOnly: true}
{{- end }}
{{- if or (not .Values.redis.external.url) .Values.redis.external.secret }}
- {name: redis, mountPath: /run/secrets/redis, readOnly: true}
{{- end }}
{{- end }}

{{/* Arguments: root, the certificate's role. */}}
{{- define "kvferry.memberVolumes" -}}
{{- $root := first . -}}
- {name: tmp, emptyDir: {}}
{{- if include "kvferry.hasTls" $root }}
- name: mtls
  secret: {secretName: {{ include "kvferry.tlsSecret" . | quote }}, defaultMode: 0440}
{{- end }}
{{- if not $root.Values.redis.external.url }}
- name: redis
  secret:
    secretName: {{ include "kvferry.authSecret" $root | quote }}
    defaultMode: 0440
    items: [{key: redis-password, path: password}]
{{- else if $root.Values.redis.external.secret }}
- name: redis
  secret: {secretName: {{ $root.Values.redis.external.secret | quote }}, defaultMode: 0440}
{{- end }}
{{- end }}
