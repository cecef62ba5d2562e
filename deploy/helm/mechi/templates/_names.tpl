{{/* Not .Chart.Name: an alias changes that, which would rename the members of an installed release. */}}
{{- define "mechi.application" -}}
{{ .Values.nameOverride | default "mechi" }}
{{- end -}}

{{/* The name of the StatefulSet and of the clients' Service, and the start of all other names. */}}
{{- define "mechi.name" -}}
{{- $own := include "mechi.application" . -}}
{{- $usual := ternary .Release.Name (printf "%s-%s" .Release.Name $own) (contains $own .Release.Name) -}}
{{- .Values.fullnameOverride | default $usual -}}
{{- end -}}

{{- define "mechi.labels" -}}
app.kubernetes.io/name: {{ include "mechi.application" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* The labels that only the members' pods have. */}}
{{- define "mechi.selector" -}}
{{ include "mechi.labels" . }}
app.kubernetes.io/component: member
{{- end -}}

{{/* The metadata of an object; takes the root, the end of its name, and perhaps a dict of further fields. */}}
{{- define "mechi.metadata" -}}
{{- $root := first . -}}
{{- $labels := merge (include "mechi.labels" $root | fromYaml) (dict
  "app.kubernetes.io/managed-by" $root.Release.Service
  "app.kubernetes.io/version" $root.Chart.AppVersion
  "helm.sh/chart" (printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" | trunc 63)) -}}
{{- $own := dict "name" (print (include "mechi.name" $root) (index . 1)) "namespace" $root.Release.Namespace -}}
{{- $common := dict "labels" ($root.Values.commonLabels | default dict) -}}
{{- with $root.Values.commonAnnotations }}{{ $_ := set $common "annotations" . }}{{ end -}}
{{- $further := append . dict | rest | rest | first -}}
{{- merge $own (dict "labels" $labels) (deepCopy $further) (deepCopy $common) | toYaml -}}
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
{{ if .Values.backup.claim }}/var/backups/mechi{{ else }}{{ .Values.backup.s3 | default "" }}{{ end }}
{{- end -}}
