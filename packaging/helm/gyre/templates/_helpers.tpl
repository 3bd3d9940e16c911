{{/* The labels that select the release's pods. */}}
{{- define "gyre.selector" -}}
{app.kubernetes.io/name: gyre, app.kubernetes.io/instance: {{ .Release.Name | quote }}}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "gyre.domain" -}}
{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The peer addresses of the first three pods. The list stays the same when pods are added, so none restarts. */}}
{{- define "gyre.seeds" -}}
{{- range $index := until (min 3 .Values.replicas | int) -}}
{{ if $index }},{{ end }}{{ $.Release.Name }}-{{ $index }}.{{ include "gyre.domain" $ }}:16379
{{- end -}}
{{- end }}
