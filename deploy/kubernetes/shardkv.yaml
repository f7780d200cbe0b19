# Written by `python deploy/check.py --write` from deploy/helm/shardkv with its default values, as
# release `shardkv` in namespace `shardkv`. With TLS: the secret `shardkv-tls` must be there, see
# docs/deployment.md.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shardkv
  namespace: shardkv
  labels:
    app.kubernetes.io/name: shardkv
    app.kubernetes.io/instance: shardkv
    app.kubernetes.io/version: "0.4.0"
    app.kubernetes.io/component: node
spec:
  maxUnavailable: 1
  # A pod that is not ready may be moved only while the others are.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels:
      app.kubernetes.io/name: shardkv
      app.kubernetes.io/instance: shardkv
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: shardkv
  namespace: shardkv
  labels:
    app.kubernetes.io/name: shardkv
    app.kubernetes.io/instance: shardkv
    app.kubernetes.io/version: "0.4.0"
    app.kubernetes.io/component: node
automountServiceAccountToken: false
---
# Each node under a name of its own, also before it is ready: nodes find each other by it.
apiVersion: v1
kind: Service
metadata:
  name: shardkv-nodes
  namespace: shardkv
  labels:
    app.kubernetes.io/name: shardkv
    app.kubernetes.io/instance: shardkv
    app.kubernetes.io/version: "0.4.0"
    app.kubernetes.io/component: node
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: shardkv
    app.kubernetes.io/instance: shardkv
  ports:
    - name: client
      port: 7400
      targetPort: client
    - name: peer
      port: 7401
      targetPort: peer
    - name: http
      port: 7402
      targetPort: http
---
# Any ready node: each one serves every key over HTTP, and tells clients where the others are.
apiVersion: v1
kind: Service
metadata:
  name: shardkv
  namespace: shardkv
  labels:
    app.kubernetes.io/name: shardkv
    app.kubernetes.io/instance: shardkv
    app.kubernetes.io/version: "0.4.0"
    app.kubernetes.io/component: node
spec:
  type: ClusterIP
  # A web UI login is valid only at the pod that issued it, for 12 hours.
  sessionAffinity: ClientIP
  sessionAffinityConfig:
    clientIP:
      timeoutSeconds: 43200
  selector:
    app.kubernetes.io/name: shardkv
    app.kubernetes.io/instance: shardkv
  ports:
    - name: client
      port: 7400
      targetPort: client
    - name: http
      port: 7402
      targetPort: http
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shardkv
  namespace: shardkv
  labels:
    app.kubernetes.io/name: shardkv
    app.kubernetes.io/instance: shardkv
    app.kubernetes.io/version: "0.4.0"
    app.kubernetes.io/component: node
spec:
  serviceName: shardkv-nodes
  replicas: 3
  # All at once: a cluster is founded when all founding nodes have come up. Updates go one by one, each
  # after the one before it is ready: its replicas have a leader and have caught up. That all others are
  # up when an update begins is seen to by waitBeforeUpgrade.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: 5
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: shardkv
      app.kubernetes.io/instance: shardkv
  template:
    metadata:
      labels:
        app.kubernetes.io/name: shardkv
        app.kubernetes.io/instance: shardkv
        app.kubernetes.io/version: "0.4.0"
        app.kubernetes.io/component: node
    spec:
      serviceAccountName: shardkv
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 35
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: shardkv
                  app.kubernetes.io/instance: shardkv
      containers:
        - name: node
          image: "shardkv:0.4.0"
          imagePullPolicy: IfNotPresent
          args: [auto]
          env:
            - name: SHARDKV_NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: SHARDKV_CLIENT
              value: "$(SHARDKV_NODE).shardkv-nodes.shardkv.svc:7400"
            - name: SHARDKV_PEER
              value: "$(SHARDKV_NODE).shardkv-nodes.shardkv.svc:7401"
            - name: SHARDKV_HTTP
              value: "$(SHARDKV_NODE).shardkv-nodes.shardkv.svc:7402"
            - name: SHARDKV_SEEDS
              value: "shardkv-0.shardkv-nodes.shardkv.svc:7400,shardkv-1.shardkv-nodes.shardkv.svc:7400,shardkv-2.shardkv-nodes.shardkv.svc:7400"
            - name: SHARDKV_ENDPOINTS
              value: "shardkv-0.shardkv-nodes.shardkv.svc:7400,shardkv-1.shardkv-nodes.shardkv.svc:7400,shardkv-2.shardkv-nodes.shardkv.svc:7400"
            - name: SHARDKV_GROUPS
              value: "1"
            - name: SHARDKV_REPLICAS
              value: "3"
            - name: SHARDKV_SHARDS
              value: "64"
            - name: SHARDKV_LOCATION
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: SHARDKV_DATA
              value: /var/lib/shardkv/node
            - name: SHARDKV_LISTEN_HOST
              value: "0.0.0.0"
            - name: SHARDKV_LOG_TO
              value: stderr
            - name: SHARDKV_TLS_CERT
              value: /etc/shardkv/tls/tls.crt
            - name: SHARDKV_TLS_KEY
              value: /etc/shardkv/tls/tls.key
            - name: SHARDKV_TLS_CA
              value: /etc/shardkv/tls/ca.crt
            - name: SHARDKV_TLS_CLIENT_AUTH
              value: "true"
          ports:
            - name: client
              containerPort: 7400
            - name: peer
              containerPort: 7401
            - name: http
              containerPort: 7402
          # A node that waits for the others to found the cluster is alive; so is one that replays.
          startupProbe:
            httpGet:
              path: /livez
              port: http
              scheme: HTTPS
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          # Of the process alone: starting a node again because its group has no majority helps nobody.
          livenessProbe:
            httpGet:
              path: /livez
              port: http
              scheme: HTTPS
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
              scheme: HTTPS
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 2
          lifecycle:
            preStop:
              exec:
                command: [sleep, "5"]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
              memory: 512Mi
          volumeMounts:
            - name: data
              mountPath: /var/lib/shardkv
            - name: tls
              mountPath: /etc/shardkv/tls
              readOnly: true
      volumes:
        - name: tls
          secret:
            secretName: shardkv-tls
            # 0440: the key is read by the pod's group, and by nobody else.
            defaultMode: 288
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          app.kubernetes.io/name: shardkv
          app.kubernetes.io/instance: shardkv
      spec:
        accessModes:
          - ReadWriteOnce
        resources:
          requests:
            storage: 10Gi
