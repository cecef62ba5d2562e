{{- $monitor := .Values.serviceMonitor -}}
{{- if $monitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "mechi.metadata" (list . "" (dict "labels" ($monitor.labels | default dict))) | nindent 2 }}
spec:
  # Of the two Services, only that of the members has this port. It also lists those that are not ready.
  selector:
    matchLabels:
      {{- include "mechi.labels" . | nindent 6 }}
  endpoints:
    - port: metrics
      {{- with $monitor.interval }}
      interval: {{ . }}
      {{- end }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $monitor.job | default "mechi" | quote }}}
        # A pod's address changes with each restart.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
