{{/*
Prints a pod template in which the user's volumes, variables and mounts replace the chart's of the same name or path. Server-side
apply would refuse the duplicates. The argument is the template as text.
*/}}
{{- define "kvferry.withOverrides" -}}
{{- $pod := fromYaml . -}}
{{- with $pod.Error }}{{ fail . }}{{ end -}}
{{- include "kvferry.keepLast" (list $pod.spec "volumes" "name") -}}
{{- range concat ($pod.spec.initContainers | default list) $pod.spec.containers -}}
{{- include "kvferry.keepLast" (list . "env" "name") -}}
{{- include "kvferry.keepLast" (list . "volumeMounts" "mountPath") -}}
{{- end -}}
{{- toYaml $pod -}}
{{- end }}

{{/*
Removes the entries of a list that a later one replaces, but not a variable that an entry up to that one refers to.
Arguments: a dict, the name of its list, the entries' key.
*/}}
{{- define "kvferry.keepLast" -}}
{{- $key := last . -}}
{{- with get (first .) (index . 1) -}}
{{- $entries := uniq . -}}
{{- $lastIndex := dict -}}
{{- range $index, $entry := $entries }}{{ $_ := set $lastIndex (get $entry $key) $index }}{{ end -}}
{{- $kept := list -}}
{{- range $index, $entry := $entries -}}
{{- $last := get $lastIndex (get $entry $key) -}}
{{- $isUsed := slice $entries $index (add1 $last) | toJson | contains (printf "$(%s)" (get $entry $key)) -}}
{{- if or (eq $index $last) $isUsed }}{{ $kept = append $kept $entry }}{{ end -}}
{{- end -}}
{{- $_ := set (first $) (index $ 1) $kept -}}
{{- end -}}
{{- end }}
