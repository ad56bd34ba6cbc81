{{- $ingress := .Values.ingress | default dict }}
{{- if $ingress.enabled }}
{{- /* The defaults of ingress-nginx would refuse long prompts and end long responses. */}}
{{- $annotations := dict }}
{{- $nginx := dict "backend-protocol" (include "kvferry.scheme" . | upper) "proxy-body-size" "64m" "proxy-buffering" "off" "proxy-read-timeout" "3600" }}
{{- range $name, $value := $nginx }}{{ $_ := set $annotations (print "nginx.ingress.kubernetes.io/" $name) $value }}{{ end }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  {{- include "kvferry.metadata" (list . "router") | nindent 2 }}
  annotations: {{ mergeOverwrite $annotations ($ingress.annotations | default dict) | toJson }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with $ingress.tlsSecret }}
  tls: [{secretName: {{ quote . }}, hosts: {{ $ingress.hosts | default list | toJson }}}]
  {{- end }}
  rules:
    {{- range $ingress.hosts | default (list "") }}
    - http:
        paths:
          {{- range $ingress.paths | default (list "/v1") }}
          - path: {{ quote . }}
            pathType: Prefix
            backend: {service: {name: {{ include "kvferry.name" $ }}-router, port: {name: api}}}
          {{- end }}
      {{- with . }}
      host: {{ quote . }}
      {{- end }}
    {{- end }}
{{- end }}
