{{/* Prints the bytes of a size as kvferry reads it: 1G, 1Gi and 1GiB are 2^30, and 1GB is 10^9. Arguments: its name, the size. */}}
{{- define "kvferry.sizeBytes" -}}
{{- $text := include "kvferry.text" (last . | default 0) | lower | nospace | replace "_" "" -}}
{{- if not (regexMatch `^([0-9]+\.?[0-9]*|\.[0-9]+)([kmgtp]i?)?b?$` $text) -}}
{{- fail (printf "%s is %v, but must be a size such as 512MiB or 2GiB." (first .) (last .)) -}}
{{- end -}}
{{- include "kvferry.scale" (list (regexFind "^[0-9.]+" $text) (regexFind "[kmgtp]" $text) (regexMatch "[kmgtp]b" $text)) -}}
{{- end }}

{{/* Prints the bytes of a Kubernetes quantity: 1Gi is 2^30, and 1G is 10^9. Arguments: its name, the quantity. */}}
{{- define "kvferry.quantityBytes" -}}
{{- $text := include "kvferry.text" (last . | default 0) -}}
{{- if not (regexMatch `^([0-9]+\.?[0-9]*|\.[0-9]+)([kMGTP]|[KMGTP]i|m|[eE]\+?[0-9]+)?$` $text) -}}
{{- fail (printf "%s is %v, but must be a Kubernetes quantity such as 512Mi or 2Gi." (first .) (last .)) -}}
{{- end -}}
{{- $number := regexFind `^[0-9.]+([eE]\+?[0-9]+)?` $text | mulf (hasSuffix "m" $text | ternary 0.001 1) -}}
{{- include "kvferry.scale" (list $number (regexFind "[kKMGTP]" $text | lower) (not (hasSuffix "i" $text))) -}}
{{- end }}

{{/* Arguments: a number, the letter of its unit or "", whether the unit is decimal. */}}
{{- define "kvferry.scale" -}}
{{- $bytes := float64 (first .) -}}
{{- range until (get (dict "k" 1 "m" 2 "g" 3 "t" 4 "p" 5) (index . 1) | int) -}}
{{- $bytes = mulf $bytes (last $ | ternary 1000 1024) -}}
{{- end -}}
{{- int64 $bytes -}}
{{- end }}

{{/* Prints a number of bytes as a Kubernetes quantity, rounded up to MiB. */}}
{{- define "kvferry.quantity" -}}
{{- $mebibytes := div (add . 1048575) 1048576 -}}
{{- if mod $mebibytes 1024 }}{{ $mebibytes }}Mi{{ else }}{{ div $mebibytes 1024 }}Gi{{ end -}}
{{- end }}
