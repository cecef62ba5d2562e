{{- define "pod" }}
  selector: {matchLabels: {app: {{ .app }}}}
  template:
    metadata: {labels: {app: {{ .app }}}}
    spec:
      nodeSelector: {kubernetes.io/os: linux}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: {{ .app }}}}}
      volumes: [{{ .volume }}]
      containers: [{name: c, image: "shop:{{ .version }}", ports: [{name: https, containerPort: 8443}]}]
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  {{- template "pod" dict "app" "web" "version" .Values.version "volume" "{name: v, persistentVolumeClaim: {claimName: uploads}}" }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 3
  serviceName: db
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  {{- template "pod" dict "app" "db" "version" .Values.version "volume" "" }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: agent}
spec:
  {{- template "pod" dict "app" "agent" "version" .Values.version "volume" "" }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: uploads}
spec: {accessModes: [ReadWriteMany], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 443, targetPort: https}]}
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.shop.example.com}
spec:
  {group: shop.example.com, version: v1, groupPriorityMinimum: 100, versionPriority: 100, insecureSkipTLSVerify: true,
   service: {name: web, namespace: {{ .Release.Namespace }}}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: shop}
webhooks:
  - name: shop.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {service: {name: web, namespace: {{ .Release.Namespace }}}}
    rules: [{operations: [UPDATE], apiGroups: [batch], apiVersions: [v1], resources: [cronjobs]}]
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: report}
spec:
  schedule: "@daily"
  jobTemplate:
    spec: {template: {spec: {restartPolicy: OnFailure, containers: [{name: c, image: "shop:{{ .Values.version }}"}]}}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: migration
  annotations: {helm.sh/hook: "pre-install,pre-upgrade", helm.sh/hook-delete-policy: "hook-succeeded,hook-failed"}
spec:
  backoffLimit: 0
  template:
    metadata: {annotations: {mechi.dev/script: {{ quote .Values.migration }}}}
    spec: {restartPolicy: Never, containers: [{name: c, image: "shop:{{ .Values.version }}"}]}
