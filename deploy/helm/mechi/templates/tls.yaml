{{- /* An upgrade keeps each Secret. It issues a certificate only if that is missing, or its CA or names changed. */ -}}
{{- if and .Values.tls.enabled (not .Values.tls.memberSecret) -}}
{{- $name := include "mechi.name" . -}}
{{- $days := int .Values.tls.days -}}
{{- $authorities := (lookup "v1" "Secret" .Release.Namespace (print $name "-ca")).data -}}
{{- if not $authorities -}}
  {{- $members := genCA "Mechi members" $days -}}
  {{- $clients := genCA "Mechi clients" $days -}}
  {{- $authorities = dict
    "members-ca.crt" (b64enc $members.Cert) "members-ca.key" (b64enc $members.Key)
    "clients-ca.crt" (b64enc $clients.Cert) "clients-ca.key" (b64enc $clients.Key) -}}
{{- end -}}
apiVersion: v1
kind: Secret
metadata:
  {{- /* The volumes outlast the release, and so do the certificates that clients have. */}}
  {{- $kept := dict "annotations" (dict "helm.sh/resource-policy" "keep") }}
  {{- include "mechi.metadata" (list . "-ca" $kept) | nindent 2 }}
data: {{ toJson $authorities }}

{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- $hosts := concat (.Values.tls.extraHosts | default list) (list
  (printf "*.%s" (include "mechi.domain" .)) (printf "*.%s-members.%s.svc" $name .Release.Namespace)
  $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) "localhost") }}
{{- $addresses := append (.Values.tls.extraIPs | default list) "127.0.0.1" }}
{{- range $role, $subject := dict
  "member" (dict "name" $name "hosts" $hosts "addresses" $addresses)
  "client" (dict "name" "root" "hosts" list "addresses" list) }}
{{- $certificate := get $authorities (print $role "s-ca.crt") }}
{{- $issuedFor := list $certificate $subject | toJson | sha256sum }}
{{- $installed := lookup "v1" "Secret" $.Release.Namespace (printf "%s-%s" $name $role) }}
{{- $files := pick ($installed.data | default dict) "tls.crt" "tls.key" }}
{{- if ne (dig "metadata" "annotations" "mechi.dev/issued-for" "" $installed) $issuedFor }}
  {{- $authority := buildCustomCert $certificate (get $authorities (print $role "s-ca.key")) }}
  {{- $issued := genSignedCert $subject.name $subject.addresses $subject.hosts $days $authority }}
  {{- $files = dict "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $issued.Key) }}
{{- end }}
{{- $_ := set $files "ca.crt" (get $authorities "members-ca.crt") }}
{{- if eq $role "member" }}{{ $_ := set $files "clients-ca.crt" (get $authorities "clients-ca.crt") }}{{ end }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  {{- $fields := dict "annotations" (dict "mechi.dev/issued-for" $issuedFor) }}
  {{- include "mechi.metadata" (list $ (print "-" $role) $fields) | nindent 2 }}
data: {{ toJson $files }}
{{- end }}
{{- end }}
