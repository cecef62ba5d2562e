{{- /*
Members must leave the cluster before their pods stop, or they would still count for the quorum. The hook runs before
the ConfigMap changes, so the variable has the former members. If none leaves, the command contacts no member: an
upgrade also works while the cluster is down.
*/ -}}
{{- if not .Values.recovery.action -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* Tools that use `helm template` would run a pre-upgrade hook before the ConfigMap exists. */}}
  {{- $hook := dict
    "helm.sh/hook" (ternary "pre-upgrade,pre-rollback" "pre-rollback" .Release.IsUpgrade)
    "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- include "mechi.metadata" (list . "-shrink" (dict "annotations" $hook)) | nindent 2 }}
spec:
  backoffLimit: 2
  # A Job that started after Helm has given up would remove members whose pods stay.
  activeDeadlineSeconds: 240
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels: {{ include "mechi.podLabels" (list . "shrink") }}
    spec:
      restartPolicy: Never
      {{- include "mechi.pod" (dict "root" .) | nindent 6 }}
      containers:
        - command: [mechictl, member, shrink]
          args:
            - --from=$(ETCD_INITIAL_CLUSTER)
            - --to={{ include "mechi.members" . }}
            - --endpoints={{ include "mechi.endpoints" . }}
            - --command-timeout=15s
          {{- include "mechi.container" (dict "root" .) | nindent 10 }}
{{- end }}
