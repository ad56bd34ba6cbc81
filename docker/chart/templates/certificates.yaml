{{- $tls := .Values.tls }}
{{- $name := include "kvferry.name" . }}

{{- /* The DNS names of each certificate. Those in kvferry.internal are mTLS roles. */}}
{{- $wanted := dict }}
{{- range list "router" "sidecar" "admin" }}
{{- $_ := set $wanted . (list (print . ".kvferry.internal")) }}
{{- end }}
{{- if $tls.https }}
{{- $host := printf "%s-router.%s" $name .Release.Namespace }}
{{- $hosts := list (print $name "-router") $host (print $host ".svc") (print $host ".svc." .Values.clusterDomain) "localhost" }}
{{- $_ := set $wanted "https" (concat $hosts $tls.hosts) }}
{{- end }}
{{- if not .Values.redis.external.url }}
{{- $_ := set $wanted "redis" (list (print $name "-redis")) }}
{{- end }}
{{- range $use, $existing := $tls.secrets }}
{{- if $existing }}{{ $_ := unset $wanted $use }}{{ end }}
{{- end }}

{{- if eq $tls.source "helm" }}
{{- /* An upgrade keeps the CA and renews the certificates. */}}
{{- $ca := "" }}
{{- with (lookup "v1" "Secret" .Release.Namespace (print $name "-ca")).data }}
{{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
{{- $ca = genCAWithKey (print $name "-ca") 3650 (genPrivateKey "ecdsa") }}
{{- end }}
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata: {{- include "kvferry.metadata" (list . "ca") | nindent 2 }}
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
{{- if and (.Values.httpRoute).enabled (hasKey $wanted "https") }}
---
{{- /* A BackendTLSPolicy reads its CA from a ConfigMap. */}}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "kvferry.metadata" (list . "ca") | nindent 2 }}
data:
  ca.crt: {{ toJson $ca.Cert }}
{{- end }}
{{- range $use, $dnsNames := $wanted }}
{{- $certificate := genSignedCertWithKey (print "kvferry-" $use) nil $dnsNames (int $tls.days) $ca (genPrivateKey "ecdsa") }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata: {{- include "kvferry.metadata" (list $ (print $use "-tls")) | nindent 2 }}
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $certificate.Cert }}
  tls.key: {{ b64enc $certificate.Key }}
{{- end }}

{{- else if eq $tls.source "certManager" }}
{{- $_ := required "tls.source=certManager needs tls.issuerRef.name." $tls.issuerRef.name }}
{{- range $use, $dnsNames := $wanted }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "kvferry.metadata" (list $ $use) | nindent 2 }}
spec:
  secretName: {{ include "kvferry.tlsSecret" (list $ $use) }}
  commonName: kvferry-{{ $use }}
  dnsNames: {{ toJson $dnsNames }}
  duration: {{ mul $tls.days 24 }}h
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {{ toJson $tls.issuerRef }}
{{- end }}
{{- end }}
