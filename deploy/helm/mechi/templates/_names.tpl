{{/* The name of the StatefulSet and of the clients' Service, and the start of all other names. */}}
{{- define "mechi.name" -}}
{{- $usual := ternary .Release.Name (printf "%s-mechi" .Release.Name) (contains "mechi" .Release.Name) -}}
{{- .Values.fullnameOverride | default $usual -}}
{{- end -}}

{{- define "mechi.labels" -}}
app.kubernetes.io/name: mechi
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* The labels that only the members' pods have. */}}
{{- define "mechi.selector" -}}
{{ include "mechi.labels" . }}
app.kubernetes.io/component: member
{{- end -}}

{{/* The metadata of an object; takes the root and the end of its name. */}}
{{- define "mechi.metadata" -}}
{{- $root := first . -}}
name: {{ print (include "mechi.name" $root) (last .) | quote }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "mechi.labels" $root | nindent 2 }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
{{- end -}}

{{/* The domain of the members' pods. */}}
{{- define "mechi.domain" -}}
{{ include "mechi.name" . }}-members.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "mechi.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end -}}

{{/* A URL of a member; takes the root, the member's name and the port. */}}
{{- define "mechi.url" -}}
{{ include "mechi.scheme" (first .) }}://{{ index . 1 }}.{{ include "mechi.domain" (first .) }}:{{ last . }}
{{- end -}}

{{/* All members, in the form of --initial-cluster. */}}
{{- define "mechi.members" -}}
{{- range $n := until (int .Values.replicas) -}}
{{- $member := printf "%s-%d" (include "mechi.name" $) $n -}}
{{ if $n }},{{ end }}{{ $member }}={{ include "mechi.url" (list $ $member 2380) }}
{{- end -}}
{{- end -}}

{{/* Their client URLs. */}}
{{- define "mechi.endpoints" -}}
{{- range $n := until (int .Values.replicas) -}}
{{ if $n }},{{ end }}{{ include "mechi.url" (list $ (printf "%s-%d" (include "mechi.name" $) $n) 2379) }}
{{- end -}}
{{- end -}}

{{- define "mechi.clientSecret" -}}
{{ .Values.tls.clientSecret | default (printf "%s-client" (include "mechi.name" .)) }}
{{- end -}}

{{/* The value of --backup-to; empty without backups. */}}
{{- define "mechi.backupTarget" -}}
{{ if .Values.backup.claim }}/var/backups/mechi{{ else }}{{ .Values.backup.s3 }}{{ end }}
{{- end -}}
