# An example application with the Redis gateway as a sidecar at 127.0.0.1:6379. Copy the `redis`
# container and its volume into your own Deployment or chart. Requires Kubernetes 1.29 or later.
#
# The Secret `app-tls` holds a client's tls.crt, tls.key and ca.crt. Never use the node certificate
# here, because it grants full access. If the cluster requires authentication, the application sends
# its token with AUTH.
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
          image: "shardkv:0.11.0"
          # A native sidecar starts listening before the application starts, and stops after it.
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
            # The gateway's buffers can hold about 1 GiB under load, and Lua scripts need more.
            limits: {memory: 2Gi}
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
