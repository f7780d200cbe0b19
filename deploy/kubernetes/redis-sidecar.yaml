# A program that speaks the Redis protocol, with a gateway in its pod at 127.0.0.1:6379. Copy the container
# `redis` and its volume into your own Deployment or chart. It needs Kubernetes 1.29 or later.
#
# The secret `app-tls` has tls.crt, tls.key and ca.crt of a client. Never give it the nodes' certificate:
# whoever shows that may do everything. Where there are users, the program shows its token by AUTH.
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
  namespace: shardkv
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: app}
  template:
    metadata:
      labels: {app.kubernetes.io/name: app}
    spec:
      automountServiceAccountToken: false
      securityContext: {fsGroup: 65532}
      initContainers:
        - name: redis
          image: "shardkv:0.4.0"
          # So it is a sidecar: it listens before the program starts, and stops after it.
          restartPolicy: Always
          args: [redis, --listen, "127.0.0.1:6379", --http, "127.0.0.1:7402"]
          env:
            - {name: SHARDKV_ENDPOINTS, value: "shardkv.shardkv.svc:7400"}
            - {name: SHARDKV_TLS_CERT, value: /etc/shardkv/tls/tls.crt}
            - {name: SHARDKV_TLS_KEY, value: /etc/shardkv/tls/tls.key}
            - {name: SHARDKV_TLS_CA, value: /etc/shardkv/tls/ca.crt}
          startupProbe:
            exec:
              command: [shardkv, probe, live]
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 30
          livenessProbe:
            exec:
              command: [shardkv, probe, live]
            periodSeconds: 30
            timeoutSeconds: 10
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: shardkv-tls, mountPath: /etc/shardkv/tls, readOnly: true}
      containers:
        - name: app
          image: registry.example/app
          env:
            - {name: REDIS_URL, value: "redis://127.0.0.1:6379"}
      volumes:
        - name: shardkv-tls
          secret: {secretName: app-tls, defaultMode: 288}
