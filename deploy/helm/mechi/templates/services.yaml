apiVersion: v1
kind: Service
metadata:
  {{- $fields := dict }}
  {{- with .Values.service.annotations }}{{ $fields = dict "annotations" . }}{{ end }}
  {{- include "mechi.metadata" (list . "" $fields) | nindent 2 }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "mechi.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "mechi.metadata" (list . "-members") | nindent 2 }}
spec:
  clusterIP: None
  # Members must find each other to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "mechi.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
