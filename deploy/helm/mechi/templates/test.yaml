apiVersion: v1
kind: Pod
metadata:
  {{- $labels := include "mechi.podLabels" (list . "test") | fromJson }}
  {{- $fields := dict "labels" $labels "annotations" (dict "helm.sh/hook" "test") }}
  {{- include "mechi.metadata" (list . "-test" $fields) | nindent 2 }}
spec:
  restartPolicy: Never
  {{- include "mechi.pod" (dict "root" .) | nindent 2 }}
  containers:
    # It also fails for a member that the cluster lists and that has no pod.
    - command: [mechictl, endpoint, health, --cluster]
      args:
        - --endpoints={{ include "mechi.endpoints" . }}
      {{- include "mechi.container" (dict "root" .) | nindent 6 }}
