# docs/kubernetes/helm.md explains the tasks that use these values.

# The number of members: 1, 3, 5 or 7. Change it with `helm upgrade`, which removes the members that leave.
replicas: 3

image:
  # No registry has the image: build it, and push it to your own.
  repository: mechi
  # The chart's appVersion if empty.
  tag: ""
  # sha256:…; it takes the place of the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# These three are part of the members' URLs, and cannot change after the installation.
nameOverride: ""
fullnameOverride: ""
clusterDomain: cluster.local

# For all objects. The labels are also those of the pods.
commonLabels: {}
commonAnnotations: {}

tls:
  # Without TLS, every pod that reaches a member can read and change all data. Cannot change after the installation.
  enabled: true
  # The validity of the CAs and certificates that the chart generates.
  days: 3650
  # Further DNS names and IP addresses by which clients reach the members, for the generated certificate.
  extraHosts: []
  extraIPs: []
  # Your own Secrets instead of generated ones, both with tls.crt, tls.key and ca.crt: that of the members, and that
  # of an administrator's client.
  memberSecret: ""
  clientSecret: ""
  # The key of memberSecret that has the clients' CAs.
  clientCAKey: ca.crt

# Each member's volume claim. Kubernetes lets no upgrade change these.
persistence:
  size: 8Gi
  # The default class if empty. With "-", the claims have no class, and bind to volumes that you create.
  storageClass: ""

# Continuous backups, to either a bucket or a volume. There are none by default.
backup:
  # s3://BUCKET/PREFIX
  s3: ""
  # A Secret whose keys are AWS_ variables, such as AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL.
  s3Secret: ""
  # An existing claim that all members can mount (ReadWriteMany).
  claim: ""
  # A Secret whose key backup.key encrypts the backups.
  keySecret: ""

# While an action is set, no member runs, and each `helm upgrade` runs the action on one member's volume.
recovery:
  # inspect, recover or restore.
  action: ""
  # The number of that member.
  member: 0
  # Further flags of the action, such as --at=10m.
  args: []

# Further flags of the members, without dashes: {auto-compaction-retention: 1h, backup-retention: 72h}.
flags: {}

service:
  type: ClusterIP
  annotations: {}

# A member sizes its caches by the memory limit.
resources:
  requests: {cpu: 100m, memory: 1Gi}
  limits: {memory: 1Gi}

podDisruptionBudget:
  enabled: true

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  # Those by which your Prometheus selects ServiceMonitors.
  labels: {}
  # Prometheus' own interval if empty.
  interval: ""
  # The label `job` of the metrics. The alert rules expect mechi.
  job: mechi

# Admits only the release's own pods, and these peers of a NetworkPolicy. An empty list admits nobody else.
networkPolicy:
  enabled: false
  # To port 2379: the pods of the release's namespace.
  clients: [{podSelector: {}}]
  # To port 2381: the pods of all namespaces.
  metrics: [{namespaceSelector: {}}]

# By default the members prefer different nodes.
affinity: {}
topologySpreadConstraints: []
podAnnotations: {}

# The following values apply to the members, and to the chart's Jobs.
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
# An existing ServiceAccount, such as one with a cloud's role for the bucket.
serviceAccountName: ""
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
