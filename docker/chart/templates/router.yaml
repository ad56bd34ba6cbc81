{{- $router := .Values.router }}
{{- $scheme := include "kvferry.scheme" . }}
{{- $memory := include "kvferry.routerMemory" $router | fromJson }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "kvferry.metadata" (list . "router") | nindent 2 }}
spec:
  {{- if not (kindIs "invalid" $router.replicas) }}
  replicas: {{ $router.replicas }}
  {{- end }}
  {{- /* A router is ready only once the engines are. */}}
  progressDeadlineSeconds: {{ add .Values.engine.startupSeconds 600 }}
  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  selector:
    matchLabels: {{- include "kvferry.selector" (list . "router") | nindent 6 }}
  template:
    {{- include "kvferry.pod" (list . "router" $router.pod) | nindent 4 }}
      containers:
        - name: router
          {{- include "kvferry.image" (list . "router" $router) | nindent 10 }}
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
            {{- include "kvferry.args" (concat $memory.args ($router.args | default list)) | indent 12 }}
          env:
            {{- include "kvferry.memberEnv" . | nindent 12 }}
            {{- include "kvferry.auditKeyEnv" . | nindent 12 }}
            {{- include "kvferry.entries" $router.env | nindent 12 }}
          envFrom: {{ toJson $router.envFrom }}
          ports: [{name: api, containerPort: 8000}]
          startupProbe: {httpGet: {path: /health, port: api, scheme: {{ upper $scheme }}}, periodSeconds: 2, failureThreshold: 60}
          livenessProbe: {httpGet: {path: /health, port: api, scheme: {{ upper $scheme }}}, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /ready, port: api, scheme: {{ upper $scheme }}}, periodSeconds: 5, timeoutSeconds: 5}
          {{- /* Keep accepting requests until the Service has dropped this pod. */}}
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          resources: {{ toJson $memory.resources }}
          securityContext:
            readOnlyRootFilesystem: true
            {{- include "kvferry.restricted" list | nindent 12 }}
          volumeMounts:
            {{- include "kvferry.memberMounts" . | nindent 12 }}
            {{- if eq $scheme "https" }}
            - {name: https, mountPath: /run/secrets/https, readOnly: true}
            {{- end }}
            {{- if .Values.auth.enabled }}
            - {name: auth, mountPath: /run/secrets/auth, readOnly: true}
            {{- end }}
            {{- include "kvferry.entries" $router.volumeMounts | nindent 12 }}
        {{- include "kvferry.entries" ($router.pod.spec).containers | nindent 8 }}
      volumes:
        {{- include "kvferry.memberVolumes" (list . "router") | nindent 8 }}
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
        {{- include "kvferry.ownVolumes" $router.pod | nindent 8 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "kvferry.metadata" (list . "router") | nindent 2 }}
  annotations: {{ toJson $router.service.annotations }}
spec:
  type: {{ $router.service.type }}
  sessionAffinity: {{ $router.service.sessionAffinity }}
  selector: {{- include "kvferry.selector" (list . "router") | nindent 4 }}
  ports: [{name: api, port: {{ $router.service.port }}, targetPort: api, appProtocol: {{ $scheme }}}]
{{- if .Values.networkPolicy.enabled }}
---
{{ include "kvferry.networkPolicy" (list . "router") }}
    - ports: [{port: 8000}]
      {{- with .Values.networkPolicy.clients }}
      {{- $verify := printf "[%s]" (include "kvferry.peers" (list $ "verify")) | fromYamlArray }}
      from: {{ concat . ($.Values.monitoring.serviceMonitor | ternary $.Values.networkPolicy.monitoring list) $verify | toJson }}
      {{- end }}
{{- end }}
