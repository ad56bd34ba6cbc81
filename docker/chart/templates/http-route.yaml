{{- $route := .Values.httpRoute | default dict }}
{{- if $route.enabled }}
{{- $name := include "kvferry.name" . }}
{{- if not $route.parentRefs }}{{ fail "httpRoute.enabled needs httpRoute.parentRefs, the Gateways that serve the route." }}{{ end }}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{- include "kvferry.metadata" (list . "router") | nindent 2 }}
spec:
  parentRefs: {{ toJson $route.parentRefs }}
  {{- with $route.hosts }}
  hostnames: {{ toJson . }}
  {{- end }}
  rules:
    - matches:
        {{- range $route.paths | default (list "/v1") }}
        - path: {type: PathPrefix, value: {{ quote . }}}
        {{- end }}
      backendRefs: [{name: {{ $name }}-router, port: {{ .Values.router.service.port }}}]
      timeouts: {request: 0s} # A gateway's default would end long responses. The router has its own timeouts.
{{- if eq (include "kvferry.scheme" .) "https" }}
{{- if not (or $route.caConfigMap (and (eq .Values.tls.source "helm") (not .Values.tls.secrets.https))) }}
{{- fail "The gateway must verify the router's certificate. Set httpRoute.caConfigMap to a ConfigMap with its ca.crt, or set tls.https=false." }}
{{- end }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {{- include "kvferry.metadata" (list . "router") | nindent 2 }}
spec:
  targetRefs: [{group: "", kind: Service, name: {{ $name }}-router}]
  validation:
    hostname: {{ $name }}-router.{{ .Release.Namespace }}.svc
    caCertificateRefs: [{group: "", kind: ConfigMap, name: {{ $route.caConfigMap | default (print $name "-ca") | quote }}}]
{{- end }}
{{- end }}
