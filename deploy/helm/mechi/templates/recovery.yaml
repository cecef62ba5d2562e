{{- if .Values.recovery.action -}}
{{- $action := .Values.recovery.action -}}
{{- $name := include "mechi.name" . -}}
{{- $member := printf "%s-%d" $name (int .Values.recovery.member) -}}
{{- $pod := dict "root" . "isMember" true "claim" (print "data-" $member) -}}
{{- if and (eq $action "restore") (not (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $pod.claim)) -}}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $pod.claim }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mechi.selector" . | nindent 4 }}
  annotations:
    # The StatefulSet takes it over.
    helm.sh/resource-policy: keep
spec:
  {{- include "mechi.claim" . | nindent 2 }}
---
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* A rollback does not repeat it. */}}
  {{- $hook := dict "helm.sh/hook" "post-install,post-upgrade" }}
  {{- include "mechi.metadata" (list . "-recovery" (dict "annotations" $hook)) | nindent 2 }}
spec:
  # The action is refused while the members are still stopping.
  backoffLimit: 2
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels: {{ include "mechi.podLabels" (list . "recovery") }}
    spec:
      restartPolicy: Never
      {{- include "mechi.pod" $pod | nindent 6 }}
      containers:
        {{- if eq $action "restore" }}
        {{- $url := include "mechi.url" (list . $member 2380) }}
        - command: [mechi, backup, restore]
          args:
            - {{ include "mechi.backupTarget" . | replace "$" "$$" | quote }}
            - --data-dir=/var/lib/mechi/data
            - --name={{ $member }}
            - --initial-advertise-peer-urls={{ $url }}
            - --initial-cluster={{ $member }}={{ $url }}
            - --initial-cluster-token={{ $name }}-{{ now | unixEpoch }}
            {{- if .Values.backup.keySecret }}
            - --key-file=/etc/mechi/backup/backup.key
            {{- end }}
        {{- else }}
        - command: [mechi, recover]
          args:
            {{- include "mechi.flags" (list . $member) | nindent 12 }}
            {{- if eq $action "recover" }}
            - --new-cluster
            {{- end }}
        {{- end }}
            {{- range .Values.recovery.args }}
            - {{ replace "$" "$$" . | quote }}
            {{- end }}
          {{- include "mechi.container" $pod | nindent 10 }}
{{- end }}
