{{- $member := dict "root" . "isMember" true -}}
{{- $place := dict "mechi.dev/chart" .Template.BasePath -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "mechi.metadata" (list . "-members" (dict "annotations" $place)) | nindent 2 }}
data:
  members: {{ include "mechi.members" . | quote }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "mechi.metadata" (list . "") | nindent 2 }}
spec:
  replicas: {{ if .Values.recovery.action }}0{{ else }}{{ .Values.replicas }}{{ end }}
  serviceName: {{ include "mechi.name" . }}-members
  # No member is ready before a quorum runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "mechi.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ include "mechi.podLabels" (list . "member") }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "mechi.pod" $member | nindent 6 }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{ toJson . }}
      {{- end }}
      {{- if .Values.affinity }}
      affinity: {{ toJson .Values.affinity }}
      {{- else }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "mechi.selector" . | nindent 20 }}
      {{- end }}
      containers:
        - command: [mechi]
          args:
            {{- include "mechi.flags" (list . "$(POD_NAME)") | nindent 12 }}
          {{- include "mechi.container" $member | nindent 10 }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # /livez also passes while a member loads its data or waits for others, so no startup probe is needed.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        {{- include "mechi.claim" . | nindent 8 }}
{{- if and .Values.podDisruptionBudget.enabled (gt (int .Values.replicas) 1) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "mechi.metadata" (list . "") | nindent 2 }}
spec:
  # A quorum stays.
  maxUnavailable: {{ div .Values.replicas 2 }}
  selector:
    matchLabels:
      {{- include "mechi.selector" . | nindent 6 }}
{{- end }}
