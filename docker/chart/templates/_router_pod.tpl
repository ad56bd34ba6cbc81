{{/* The pod template of a router. */}}
{{- define "kvferry.routerPod" -}}
{{- $router := .Values.router }}
{{- $scheme := include "kvferry.scheme" . }}
{{- $memory := include "kvferry.routerMemory" .Values | fromJson }}
{{ include "kvferry.pod" (list . "router" $router.pod) }}
  containers:
    - name: router
      {{- include "kvferry.image" (list . "router" $router) | nindent 6 }}
      command: [kvferry, router]
      args:
        - "--host={{ include "kvferry.anyHost" . }}"
        - --port=8000
        - --stop-seconds={{ include "kvferry.drainSeconds" (list . "router") }}
        {{- if eq $scheme "https" }}
        - --http-cert-file=/run/secrets/https/tls.crt
        - --http-key-file=/run/secrets/https/tls.key
        {{- end }}
        {{- if .Values.auth.enabled }}
        - --api-keys-file=/run/secrets/auth/api-keys.toml
        - --engine-api-key-file=/run/secrets/auth/engine-api-key
        {{- end }}
        {{- if include "kvferry.scalesToZero" .Values }}
        {{- $role := include "kvferry.roles" .Values | fromJsonArray | last }}
        {{- $engine := mergeOverwrite (deepCopy .Values.engine) (get .Values $role | default dict | dig "engine" dict | deepCopy) }}
        {{- $name := include "kvferry.flag" (list $engine.args "--served-model-name") | default .Values.model.servedName }}
        - {{ printf "--scale-to-zero=%s" ($name | default .Values.model.name) | quote }}
        - --engine={{ $engine.kind }}
        {{- end }}
        {{- include "kvferry.args" (concat $memory.args ($router.args | default list)) | indent 8 }}
      env:
        {{- include "kvferry.memberEnv" . | nindent 8 }}
        {{- include "kvferry.auditKeyEnv" . | nindent 8 }}
        {{- if has "sglang" (list .Values.engine.kind (.Values.prefill.engine).kind (.Values.decode.engine).kind ((.Values.both).engine).kind) }}
        {{- include "kvferry.sglangAdminKeyEnv" (list . $router) | nindent 8 }}
        {{- end }}
        {{- include "kvferry.entries" $router.env | nindent 8 }}
      envFrom: {{ toJson $router.envFrom }}
      ports: [{name: api, containerPort: 8000}]
      startupProbe: {httpGet: {path: /health, port: api, scheme: {{ upper $scheme }}}, periodSeconds: 2, failureThreshold: 60, {{ include "kvferry.probeGrace" . }}}
      livenessProbe: {httpGet: {path: /health, port: api, scheme: {{ upper $scheme }}}, timeoutSeconds: 5, failureThreshold: 6, {{ include "kvferry.probeGrace" . }}}
      readinessProbe: {httpGet: {path: /ready, port: api, scheme: {{ upper $scheme }}}, periodSeconds: 5, timeoutSeconds: 5}
      {{- /* Keep accepting requests until the Service has dropped this pod. */}}
      lifecycle:
        preStop:
          exec: {command: [sleep, "5"]}
      resources: {{ toJson $memory.resources }}
      securityContext:
        readOnlyRootFilesystem: true
        {{- include "kvferry.restricted" list | nindent 8 }}
      volumeMounts:
        {{- include "kvferry.memberMounts" . | nindent 8 }}
        {{- if eq $scheme "https" }}
        - {name: https, mountPath: /run/secrets/https, readOnly: true}
        {{- end }}
        {{- if .Values.auth.enabled }}
        - {name: auth, mountPath: /run/secrets/auth, readOnly: true}
        {{- end }}
        {{- include "kvferry.entries" $router.volumeMounts | nindent 8 }}
    {{- include "kvferry.entries" ($router.pod.spec).containers | nindent 4 }}
  volumes:
    {{- include "kvferry.memberVolumes" (list . "router") | nindent 4 }}
    {{- if eq $scheme "https" }}
    - name: https
      secret: {secretName: {{ include "kvferry.tlsSecret" (list . "https") | quote }}, defaultMode: 0440}
    {{- end }}
    {{- if .Values.auth.enabled }}
    - name: auth
      secret:
        secretName: {{ include "kvferry.authSecret" . | quote }}
        defaultMode: 0440
        items: [{key: api-keys.toml, path: api-keys.toml}, {key: engine-api-key, path: engine-api-key}]
    {{- end }}
    {{- include "kvferry.ownVolumes" $router.pod | nindent 4 }}
{{- end }}
