{{- if not .Values.redis.external.url }}
{{- $hasTls := include "kvferry.hasTls" . }}
{{- $ping := "redis-cli -e --user kvferry ping" }}
{{- if $hasTls }}
{{- $ping = printf "redis-cli -e --user kvferry --tls --cacert %[1]s/ca.crt --cert %[1]s/tls.crt --key %[1]s/tls.key ping" "/run/secrets/tls" }}
{{- end }}
{{- /* The directory is soft state that sidecars report again, so one replica without persistence suffices. */}}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "kvferry.metadata" (list . "redis") | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "kvferry.selector" (list . "redis") | nindent 6 }}
  template:
    {{- include "kvferry.pod" (list . "redis" .Values.redis.pod) | nindent 4 }}
      containers:
        - name: redis
          {{- include "kvferry.image" (list . "redis" .Values.redis) | nindent 10 }}
          command:
            - sh
            - -c
            - >-
              exec redis-server --save '' --maxmemory-policy noeviction --user default off
              --user kvferry on "#$(printf %s "$REDISCLI_AUTH" | sha256sum | cut -c 1-64)" '~*' +@all -@dangerous
              {{- if $hasTls }}
              --port 0 --tls-port 6379 --tls-ca-cert-file /run/secrets/tls/ca.crt
              --tls-cert-file /run/secrets/tls/tls.crt --tls-key-file /run/secrets/tls/tls.key
              {{- end }}
          env:
            - name: REDISCLI_AUTH
              valueFrom: {secretKeyRef: {name: {{ include "kvferry.authSecret" . | quote }}, key: redis-password}}
          ports: [{name: redis, containerPort: 6379}]
          {{- /* Redis does not reload certificates. The probe verifies the one in use, and so restarts Redis when it expires. */}}
          livenessProbe: {exec: {command: {{ splitList " " $ping | toJson }}}, periodSeconds: 5, timeoutSeconds: 5}
          readinessProbe: {exec: {command: {{ splitList " " $ping | toJson }}}, periodSeconds: 5, timeoutSeconds: 5}
          resources: {{ toJson .Values.redis.resources }}
          securityContext:
            readOnlyRootFilesystem: true
            {{- include "kvferry.restricted" list | nindent 12 }}
          {{- if $hasTls }}
          volumeMounts: [{name: tls, mountPath: /run/secrets/tls, readOnly: true}]
          {{- end }}
        {{- include "kvferry.entries" (.Values.redis.pod.spec).containers | nindent 8 }}
      {{- $volumes := include "kvferry.ownVolumes" .Values.redis.pod }}
      {{- if or $hasTls $volumes }}
      volumes:
        {{- if $hasTls }}
        - name: tls
          secret: {secretName: {{ include "kvferry.tlsSecret" (list . "redis") | quote }}, defaultMode: 0440}
        {{- end }}
        {{- nindent 8 $volumes }}
      {{- end }}
---
apiVersion: v1
kind: Service
metadata: {{- include "kvferry.metadata" (list . "redis") | nindent 2 }}
spec:
  selector: {{- include "kvferry.selector" (list . "redis") | nindent 4 }}
  ports: [{name: redis, port: 6379, targetPort: redis}]
{{- if .Values.networkPolicy.enabled }}
---
{{ include "kvferry.networkPolicy" (list . "redis") }}
    {{- $members := concat (list . "router") (include "kvferry.engineComponents" $.Values | fromJsonArray) }}
    - ports: [{port: 6379}]
      {{- /* If the nodes' addresses are needed but unknown, only Redis's own authentication protects it. */}}
      {{- if or .Values.networkPolicy.nodeCidrs (not (include "kvferry.usesHostNetwork" $members)) }}
      from: [{{ include "kvferry.peers" $members }}]
      {{- end }}
{{- end }}
{{- end }}
