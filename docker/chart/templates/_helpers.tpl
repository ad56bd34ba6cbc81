{{- define "kvferry.name" -}}
{{- $name := contains "kvferry" .Release.Name | ternary .Release.Name (print .Release.Name "-kvferry") -}}
{{- .Values.fullnameOverride | default $name | trunc 53 | trimSuffix "-" -}}
{{- end }}

{{/*
Prints the roles that have a pool, as a JSON list. The argument is all values. After `helm upgrade --reuse-values` from an older
chart, they lack `roles` and `both`.
*/}}
{{- define "kvferry.roles" -}}
{{- $roles := .roles | default (list "prefill" "decode") -}}
{{- if not (or (has "both" $roles) (and (has "prefill" $roles) (has "decode" $roles))) -}}
{{- fail "roles must include both, or prefill and decode." -}}
{{- end -}}
{{- toJson $roles -}}
{{- end }}

{{/*
Prints the components whose pods may be engines, as a JSON list. The argument is all values. It always has the fixed roles, because
their pods still drain after an upgrade has replaced them with one pool.
*/}}
{{- define "kvferry.engineComponents" -}}
{{- include "kvferry.roles" . | fromJsonArray | concat (list "prefill" "decode") | uniq | toJson -}}
{{- end }}

{{- define "kvferry.releaseLabels" -}}
app.kubernetes.io/name: kvferry
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Arguments: root, component. */}}
{{- define "kvferry.selector" -}}
{{ include "kvferry.releaseLabels" (first .) }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Arguments: root, component. It ends with the labels, so that a caller can add more. */}}
{{- define "kvferry.metadata" -}}
{{- $root := first . -}}
name: {{ include "kvferry.name" $root }}-{{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "kvferry.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
{{- end }}

{{/* Prints a string or number. Helm reads YAML numbers as floats, and would print large ones with an exponent. */}}
{{- define "kvferry.text" -}}
{{- kindIs "string" . | ternary . (toJson .) -}}
{{- end }}

{{- define "kvferry.args" -}}
{{- range . }}
- {{ include "kvferry.text" . | quote }}
{{- end }}
{{- end }}

{{/* Prints the entries of a list or map, or nothing if it is empty. */}}
{{- define "kvferry.entries" -}}
{{- with . }}{{ toYaml . }}{{ end -}}
{{- end }}

{{/* Arguments: root, build target, the container's values. */}}
{{- define "kvferry.image" -}}
{{- $root := first . -}}
{{- $image := (last .).image -}}
{{- if not $image -}}
{{- $registry := required "Set image.registry to the registry that holds the images from docker/build.sh." $root.Values.image.registry -}}
{{- $tag := include "kvferry.text" ($root.Values.image.tag | default $root.Chart.AppVersion) -}}
{{- $image = printf "%s/kvferry-%s:%s" (trimSuffix "/" $registry) (index . 1) $tag -}}
{{- end -}}
image: {{ $image | quote }}
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
{{- end }}

{{/* Prints the pods' ServiceAccount, or nothing for the namespace's default one. */}}
{{- define "kvferry.serviceAccount" -}}
{{- with .Values.serviceAccount }}{{ .name | default (and .create (include "kvferry.name" $)) | default "" }}{{ end -}}
{{- end }}

{{- define "kvferry.anyHost" -}}
{{- eq .Values.ipFamily "IPv6" | ternary "::" "0.0.0.0" -}}
{{- end }}

{{/*
The start of a pod template, up to its containers and volumes. The caller adds the user's own to those lists.
Arguments: root, component, the pod's values.
*/}}
{{- define "kvferry.pod" -}}
{{- $pod := last . -}}
{{- $given := omit ($pod.spec | default dict) "containers" "volumes" -}}
{{- $defaults := include "kvferry.podDefaults" (initial .) | fromYaml -}}
{{- $_ := set $given "imagePullSecrets" (concat ($defaults.imagePullSecrets | default list) ($given.imagePullSecrets | default list) | uniq) -}}
{{- with $given.topologySpreadConstraints -}}
{{- if not (contains "kubernetes.io/hostname" (toJson .)) -}}
{{- $_ := set $given "topologySpreadConstraints" (concat ($defaults.topologySpreadConstraints | default list) .) -}}
{{- end -}}
{{- end -}}
{{- /* Otherwise a pod on the host's network uses the host's resolver, which knows no Service. */ -}}
{{- if $given.hostNetwork }}{{ $_ := set $defaults "dnsPolicy" "ClusterFirstWithHostNet" }}{{ end -}}
metadata:
  labels:
    {{- include "kvferry.selector" (initial .) | nindent 4 }}
    {{- include "kvferry.entries" $pod.labels | nindent 4 }}
  annotations: {{ $pod.annotations | default dict | toJson }}
spec:
  {{- mergeOverwrite $defaults $given | toYaml | nindent 2 }}
{{- end }}

{{/* Prints the user's volumes as list entries. The argument is the pod's values. */}}
{{- define "kvferry.ownVolumes" -}}
{{- include "kvferry.entries" (concat (.volumes | default list) ((.spec).volumes | default list) | uniq) -}}
{{- end }}

{{- define "kvferry.podDefaults" -}}
{{- $values := (first .).Values -}}
{{- with include "kvferry.serviceAccount" (first .) }}
serviceAccountName: {{ quote . }}
{{- end }}
automountServiceAccountToken: false
enableServiceLinks: false # The injected KVFERRY_* and VLLM_* variables would be read as options.
imagePullSecrets: {{ toJson $values.image.pullSecrets }}
terminationGracePeriodSeconds: {{ include "kvferry.graceSeconds" . }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- if eq (last .) "router" }}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{- include "kvferry.selector" . | nindent 8 }}
{{- end }}
{{- end }}

{{/* A container's securityContext. The argument lists the capabilities to keep. */}}
{{- define "kvferry.restricted" -}}
allowPrivilegeEscalation: false
capabilities: {drop: [ALL], add: {{ toJson . }}}
{{- end }}

{{/* The start of a NetworkPolicy, up to its ingress rules. Arguments: root, component. */}}
{{- define "kvferry.networkPolicy" -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "kvferry.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "kvferry.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
{{- end }}

{{/* Comma-separated NetworkPolicy peers. Arguments: root, components. */}}
{{- define "kvferry.peers" -}}
{{- range $index, $component := rest . -}}
{{- if $index }}, {{ end -}}
{podSelector: {matchLabels: {{ include "kvferry.selector" (list (first $) $component) | fromYaml | toJson }}}}
{{- end -}}
{{- if include "kvferry.usesHostNetwork" . -}}
{{- range (first .).Values.networkPolicy.nodeCidrs }}, {ipBlock: {cidr: {{ quote . }}}}{{ end -}}
{{- end -}}
{{- end }}

{{/*
Prints something if any of the components is on its host's network, where most network plugins match it with no pod selector.
Arguments: root, components.
*/}}
{{- define "kvferry.usesHostNetwork" -}}
{{- $values := (first .).Values -}}
{{- range rest . -}}
{{- $shared := and (has . (list "prefill" "decode" "both")) ($values.pod.spec).hostNetwork -}}
{{- $spec := ((get $values . | default dict).pod).spec | default dict -}}
{{- if dig "hostNetwork" $shared $spec }}true{{ end -}}
{{- end -}}
{{- end }}

{{/*
How long a terminating pod may finish its requests. An engine's requests move to other engines, but a router must outlast its
longest stream. Arguments: root, component.
*/}}
{{- define "kvferry.drainSeconds" -}}
{{ (first .).Values.drainSeconds | default (eq (last .) "router" | ternary 1800 120) | int }}
{{- end }}

{{/* A container that fails a probe finishes no requests and may ignore SIGTERM, so it does not get the pod's long grace period. */}}
{{- define "kvferry.probeGrace" -}}
terminationGracePeriodSeconds: 30
{{- end }}

{{/* The time from a pod's deletion to its SIGKILL. Arguments: root, component. */}}
{{- define "kvferry.graceSeconds" -}}
{{ include "kvferry.drainSeconds" . | add 30 }}
{{- end }}
