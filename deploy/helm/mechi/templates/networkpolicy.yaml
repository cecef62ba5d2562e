{{- $policy := .Values.networkPolicy -}}
{{- if $policy.enabled -}}
{{- range list "clients" "metrics" -}}
  {{- if kindIs "invalid" (index $policy .) -}}
    {{- fail (printf "networkPolicy.%s is not set: name the peers, or [] for none" .) -}}
  {{- end -}}
{{- end -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "mechi.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "mechi.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Members, and the Jobs: a recovery must see the members that still run.
    - ports: [{port: 2379}, {port: 2380}]
      from:
        - podSelector:
            matchLabels:
              {{- include "mechi.labels" . | nindent 14 }}
    {{- /* A rule with an empty list would admit everybody. */}}
    {{- with $policy.clients }}
    - {ports: [{port: 2379}], from: {{ toJson . }}}
    {{- end }}
    {{- with $policy.metrics }}
    - {ports: [{port: 2381}], from: {{ toJson . }}}
    {{- end }}
{{- end }}
