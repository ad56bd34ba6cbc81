{{/*
Prints the last value that a command line gives a flag, or nothing if it has none or refers to a variable. Like vLLM, it reads
underscores in a name as hyphens. Arguments: the command line, the flag's spellings.
*/}}
{{- define "kvferry.flag" -}}
{{- $names := rest . -}}
{{- $value := "" -}}
{{- $isNext := false -}}
{{- range first . -}}
{{- $word := include "kvferry.text" . -}}
{{- $parts := regexSplit "=" $word 2 -}}
{{- if $isNext -}}
{{- $value = $word -}}
{{- $isNext = false -}}
{{- else if has (first $parts | replace "_" "-") $names -}}
{{- $isNext = eq (len $parts) 1 -}}
{{- $value = last $parts -}}
{{- end -}}
{{- end -}}
{{- if not (contains "$(" $value) }}{{ $value }}{{ end -}}
{{- end }}

{{/* Prints the literal value of a variable, or nothing. Arguments: a container's env, the name. */}}
{{- define "kvferry.variable" -}}
{{- $value := "" -}}
{{- range first . }}{{ if eq .name (last $) }}{{ $value = .value | default "" }}{{ end }}{{ end -}}
{{- $value = include "kvferry.text" $value -}}
{{- if not (contains "$(" $value) }}{{ $value }}{{ end -}}
{{- end }}

{{/* Prints a kvferry option from a container's args or env, or nothing. Arguments: the container's values, the flag. */}}
{{- define "kvferry.option" -}}
{{- $variable := last . | trimPrefix "--" | replace "-" "_" | upper | print "KVFERRY_" -}}
{{- include "kvferry.flag" (list (first .).args (last .)) | default (include "kvferry.variable" (list (first .).env $variable)) -}}
{{- end }}

{{/* Prints a parallel size from engine.args, or else from its value. Arguments: the engine's values, the value, the spellings. */}}
{{- define "kvferry.parallelSize" -}}
{{- $size := include "kvferry.flag" (prepend (slice . 2) (first .).args) | default (index . 1 | default 1 | toString) -}}
{{- if not (regexMatch "^[1-9][0-9]*$" $size) -}}
{{- fail (printf "%s in engine.args must be a positive number, because the chart counts GPUs with it. It is %q." (index . 2) $size) -}}
{{- end -}}
{{- $size -}}
{{- end }}
