{{- /* The rules that concern several values, or the installed release. values.schema.json has the others. */ -}}
{{- $name := include "mechi.name" . -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) -}}
  {{- $rule := "start with a letter, and have at most 52 lower-case letters, digits and dashes" -}}
  {{- fail (printf "the name %q must %s: choose another release name, or set fullnameOverride" $name $rule) -}}
{{- end -}}

{{- with .Values.tls -}}
  {{- if ne (empty .memberSecret) (empty .clientSecret) -}}
    {{- fail "set both tls.memberSecret and tls.clientSecret, or neither" -}}
  {{- end -}}
  {{- if and .memberSecret (not .enabled) -}}
    {{- fail "tls.memberSecret needs tls.enabled" -}}
  {{- end -}}
  {{- if and .memberSecret (or .extraHosts .extraIPs) -}}
    {{- fail "tls.extraHosts and tls.extraIPs have no effect with tls.memberSecret: add them to your certificate" -}}
  {{- end -}}
{{- end -}}
{{- if and (not .Values.tls.enabled) (ne .Values.service.type "ClusterIP") -}}
  {{- fail (printf "service.type=%s needs tls.enabled: it would open all data to the network" .Values.service.type) -}}
{{- end -}}

{{- $target := include "mechi.backupTarget" . -}}
{{- with .Values.backup -}}
  {{- if and .s3 .claim }}{{ fail "set backup.s3 or backup.claim, not both" }}{{ end -}}
  {{- if and .s3Secret (not .s3) }}{{ fail "backup.s3Secret needs backup.s3" }}{{ end -}}
  {{- if and .s3 (not .keySecret) (not (get $.Values.flags "backup-unencrypted")) -}}
    {{- fail "backup.s3 needs backup.keySecret, or flags.backup-unencrypted=true to store all secrets in the clear" -}}
  {{- end -}}
  {{- if and .keySecret (not $target) }}{{ fail "backup.keySecret needs backup.s3 or backup.claim" }}{{ end -}}
{{- end -}}

{{- with .Values.recovery -}}
  {{- if and (eq (.action | default "") "restore") (not $target) -}}
    {{- fail "recovery.action=restore needs backup.s3 or backup.claim" -}}
  {{- end -}}
  {{- if and .action (ge (int .member) (int $.Values.replicas)) -}}
    {{- fail (printf "recovery.member=%d must be below replicas=%d" (int .member) (int $.Values.replicas)) -}}
  {{- end -}}
{{- end -}}

{{- $wantedName := include "mechi.application" . -}}
{{- $wanted := include "mechi.members" . | splitList "," -}}
{{- range (lookup "v1" "ConfigMap" .Release.Namespace "").items -}}
  {{- $application := dig "metadata" "labels" "app.kubernetes.io/name" "" . -}}
  {{- $isReleased := eq (dig "metadata" "labels" "app.kubernetes.io/instance" "" .) $.Release.Name -}}
  {{- /* A parent chart may have this one several times. */ -}}
  {{- $place := dig "metadata" "annotations" "mechi.dev/chart" "" . -}}
  {{- $isHere := eq $place $.Template.BasePath -}}
  {{- if and $isReleased (or $isHere (eq $application $wantedName)) (dig "data" "members" "" .) -}}
    {{- if ne $application $wantedName -}}
      {{- $rule := "nameOverride cannot change after the installation" -}}
      {{- fail (printf "%s: %s would become %s" $rule $application $wantedName) -}}
    {{- end -}}
    {{- $installed := splitList "," .data.members -}}
    {{- /* Members with old and new URLs could not reach each other, or would be two clusters. */ -}}
    {{- if ne (first $installed) (first $wanted) -}}
      {{- $rule := "tls.enabled, clusterDomain and fullnameOverride cannot change after the installation" -}}
      {{- fail (printf "%s: the member %s would become %s" $rule (first $installed) (first $wanted)) -}}
    {{- end -}}
    {{- if and $.Values.recovery.action (gt (len $installed) (len $wanted)) -}}
      {{- fail (printf "replicas must stay at %d with recovery.action: no member could be removed" (len $installed)) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
