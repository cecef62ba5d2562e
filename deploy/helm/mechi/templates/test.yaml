apiVersion: v1
kind: Pod
metadata:
  name: {{ include "mechi.name" . }}-test
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ include "mechi.podLabels" (list . "test") }}
  annotations:
    helm.sh/hook: test
spec:
  restartPolicy: Never
  {{- include "mechi.pod" (dict "root" .) | nindent 2 }}
  containers:
    # It also fails for a member that the cluster lists and that has no pod.
    - command: [mechictl, endpoint, health, --cluster]
      args:
        - --endpoints={{ include "mechi.endpoints" . }}
      {{- include "mechi.container" (dict "root" .) | nindent 6 }}
