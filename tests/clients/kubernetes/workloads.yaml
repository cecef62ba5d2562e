# The workloads of test_real_nodes.py.
apiVersion: v1
kind: ConfigMap
metadata: {name: greeting}
data: {index.html: "hello\n"}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {app: web}}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 10
      tolerations: [{key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 1}]
      volumes: [{name: greeting, configMap: {name: greeting}}]
      containers:
        - name: server
          image: localhost/mechi/busybox:1
          command:
            - sh
            - -c
            - |
              cp /greeting/index.html /tmp; hostname >/tmp/name
              trap exit TERM; httpd -f -p 8080 -h /tmp & echo serving; wait
          volumeMounts: [{name: greeting, mountPath: /greeting}]
          resources: {limits: {memory: 32Mi}}
          readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1, timeoutSeconds: 5}
          livenessProbe:
            exec: {command: [cat, /tmp/name]}
            initialDelaySeconds: 2
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 1
          # It serves until every kube-proxy knows that it ends.
          lifecycle: {preStop: {sleep: {seconds: 4}}}
        - {name: neighbor, image: "localhost/mechi/busybox:1"}
---
apiVersion: v1
kind: Service
metadata: {name: web, labels: {app: web}}
spec: {selector: {app: web}, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: twice, labels: {app: other}}
spec:
  completions: 2
  template:
    spec:
      restartPolicy: Never
      containers: [{name: main, image: "localhost/mechi/busybox:1", command: ["true"]}]
---
apiVersion: v1
kind: Service
metadata: {name: members, labels: {app: other}}
spec: {clusterIP: None, selector: {app: member}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: member, labels: {app: other}}
spec:
  replicas: 2
  serviceName: members
  selector: {matchLabels: {app: member}}
  template:
    metadata: {labels: {app: member}}
    spec: {containers: [{name: main, image: "localhost/mechi/busybox:1"}]}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: agent, labels: {app: other}}
spec:
  selector: {matchLabels: {app: agent}}
  template:
    metadata: {labels: {app: agent}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: localhost/mechi/busybox:1
          # It ignores SIGTERM.
          command: [httpd, -f, -p, "8080", -h, /etc]
          ports: [{containerPort: 8080, hostPort: 8181}]
