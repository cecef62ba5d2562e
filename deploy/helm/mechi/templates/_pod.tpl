{{/* The flags of a member, as a YAML list; takes the root and the member's name. */}}
{{- define "mechi.flags" -}}
{{- $root := first . -}}
{{- $values := $root.Values -}}
{{- $scheme := include "mechi.scheme" $root -}}
{{- $flags := dict
  "name" (last .)
  "data-dir" "/var/lib/mechi/data"
  "auto-join" true
  "initial-cluster-token" (include "mechi.name" $root)
  "listen-client-urls" (printf "%s://0.0.0.0:2379" $scheme)
  "listen-peer-urls" (printf "%s://0.0.0.0:2380" $scheme)
  "listen-metrics-urls" "http://0.0.0.0:2381"
  "advertise-client-urls" (include "mechi.url" (list $root (last .) 2379))
  "initial-advertise-peer-urls" (include "mechi.url" (list $root (last .) 2380)) -}}
{{- if $values.tls.enabled -}}
  {{- $clientCA := ternary "clients-ca.crt" $values.tls.clientCAKey (empty $values.tls.memberSecret) -}}
  {{- /* A new pod's address reaches DNS late, so the name in the certificate identifies a member instead. */ -}}
  {{- $flags = mergeOverwrite $flags (dict
    "cert-file" "/etc/mechi/member/tls.crt"
    "key-file" "/etc/mechi/member/tls.key"
    "trusted-ca-file" (printf "/etc/mechi/member/%s" $clientCA)
    "client-cert-auth" true
    "peer-cert-file" "/etc/mechi/member/tls.crt"
    "peer-key-file" "/etc/mechi/member/tls.key"
    "peer-trusted-ca-file" "/etc/mechi/member/ca.crt"
    "peer-client-cert-auth" true
    "peer-skip-client-san-verification" true
    "peer-cert-allowed-hostname" (printf "%s-0.%s" (include "mechi.name" $root) (include "mechi.domain" $root))) -}}
{{- else -}}
  {{- $flags = mergeOverwrite $flags (dict "insecure-listen" true "insecure-peers" true) -}}
{{- end -}}
{{- with include "mechi.backupTarget" $root }}{{ $_ := set $flags "backup-to" (replace "$" "$$" .) }}{{ end -}}
{{- if $values.backup.keySecret }}{{ $_ := set $flags "backup-key-file" "/etc/mechi/backup/backup.key" }}{{ end -}}
{{- $reserved := list "initial-cluster" "config-file" "force-new-cluster" "wal-dir" "backup-to" "backup-key-file" -}}
{{- range $flag, $value := $values.flags -}}
  {{- if or (hasKey $flags $flag) (has $flag $reserved) -}}
    {{- fail (printf "flags.%s is not allowed: the chart manages this setting (see its values.yaml)" $flag) -}}
  {{- end -}}
  {{- /* JSON prints a large number without an exponent. Kubernetes expands $(NAME). */ -}}
  {{- $_ := set $flags $flag (ternary (toString $value) (toJson $value) (kindIs "string" $value) | replace "$" "$$") -}}
{{- end -}}
{{- $list := list -}}
{{- range $flag, $value := $flags }}{{ $list = append $list (printf "--%s=%v" $flag $value) }}{{ end -}}
{{- toYaml $list -}}
{{- end -}}

{{/* The fields that all pods have. Takes root, and isMember for a pod that needs a member's files. */}}
{{- define "mechi.pod" -}}
{{- $values := .root.Values -}}
automountServiceAccountToken: false
{{- /* A Service named etcd would set ETCD_ variables. */}}
enableServiceLinks: false
securityContext: {{ toJson $values.podSecurityContext }}
{{- range list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
{{- if get $values . }}
{{ . }}: {{ get $values . | toJson }}
{{- end }}
{{- end }}
{{- /* The mode 288 is 0440. */}}
volumes:
  - {name: tmp, emptyDir: {}}
  {{- if $values.tls.enabled }}
  {{- /* The hook of an upgrade runs before that upgrade issues a missing certificate. */}}
  - name: client
    secret:
      secretName: {{ include "mechi.clientSecret" .root | quote }}
      defaultMode: 288
      optional: {{ not .isMember }}
  {{- end }}
  {{- if and .isMember $values.tls.enabled }}
  {{- $secret := $values.tls.memberSecret | default (printf "%s-member" (include "mechi.name" .root)) }}
  - {name: member, secret: {secretName: {{ quote $secret }}, defaultMode: 288}}
  {{- end }}
  {{- if and .isMember $values.backup.keySecret }}
  - {name: backup-key, secret: {secretName: {{ quote $values.backup.keySecret }}, defaultMode: 288}}
  {{- end }}
  {{- if and .isMember $values.backup.claim }}
  - {name: backups, persistentVolumeClaim: {claimName: {{ quote $values.backup.claim }}}}
  {{- end }}
  {{- with .claim }}
  - {name: data, persistentVolumeClaim: {claimName: {{ quote . }}}}
  {{- end }}
  {{- range $values.extraVolumes }}
  - {{ toJson . }}
  {{- end }}
{{- end -}}

{{/* The fields that all containers have. Takes the same as mechi.pod. */}}
{{- define "mechi.container" -}}
{{- $values := .root.Values -}}
name: mechi
{{- if $values.image.digest }}
image: {{ printf "%s@%s" (trimSuffix "@sha256" $values.image.repository) $values.image.digest | quote }}
{{- else }}
image: {{ printf "%s:%s" $values.image.repository ($values.image.tag | default .root.Chart.AppVersion) | quote }}
{{- end }}
imagePullPolicy: {{ $values.image.pullPolicy }}
securityContext: {{ toJson $values.securityContext }}
terminationMessagePolicy: FallbackToLogsOnError
{{- if .isMember }}
resources: {{ toJson $values.resources }}
{{- else }}
resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {memory: 128Mi}}
{{- end }}
{{- if and .isMember $values.backup.s3Secret }}
envFrom: [{secretRef: {name: {{ quote $values.backup.s3Secret }}}}]
{{- end }}
env:
  - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  {{- /* The list is not in the pods' template, so scaling restarts no member. */}}
  - name: ETCD_INITIAL_CLUSTER
    valueFrom: {configMapKeyRef: {name: {{ include "mechi.name" .root }}-members, key: members}}
  {{- if $values.tls.enabled }}
  - {name: ETCDCTL_CACERT, value: /etc/mechi/client/ca.crt}
  - {name: ETCDCTL_CERT, value: /etc/mechi/client/tls.crt}
  - {name: ETCDCTL_KEY, value: /etc/mechi/client/tls.key}
  {{- end }}
  {{- if .isMember }}
  - {name: ETCDCTL_ENDPOINTS, value: {{ include "mechi.url" (list .root "$(POD_NAME)" 2379) | quote }}}
  {{- end }}
  {{- range $values.extraEnv }}
  - {{ toJson . }}
  {{- end }}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  {{- if $values.tls.enabled }}
  - {name: client, mountPath: /etc/mechi/client, readOnly: true}
  {{- end }}
  {{- if .isMember }}
  - {name: data, mountPath: /var/lib/mechi}
  {{- if $values.tls.enabled }}
  - {name: member, mountPath: /etc/mechi/member, readOnly: true}
  {{- end }}
  {{- if $values.backup.keySecret }}
  - {name: backup-key, mountPath: /etc/mechi/backup, readOnly: true}
  {{- end }}
  {{- if $values.backup.claim }}
  - {name: backups, mountPath: /var/backups/mechi}
  {{- end }}
  {{- end }}
  {{- range $values.extraVolumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- end -}}

{{/* The labels of a pod; takes the root and the pod's component. */}}
{{- define "mechi.podLabels" -}}
{{- $own := set (include "mechi.labels" (first .) | fromYaml) "app.kubernetes.io/component" (last .) -}}
{{- $values := (first .).Values -}}
{{- merge $own ($values.podLabels | default dict) ($values.commonLabels | default dict) | toJson -}}
{{- end -}}

{{/* The spec of a member's volume claim. */}}
{{- define "mechi.claim" -}}
accessModes: [ReadWriteOnce]
resources: {requests: {storage: {{ quote .Values.persistence.size }}}}
{{- with .Values.persistence.storageClass }}
storageClassName: {{ ternary "" . (eq . "-") | quote }}
{{- end }}
{{- end -}}
