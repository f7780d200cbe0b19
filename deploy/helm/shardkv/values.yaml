# Default values for the shardkv chart. To install it, run:
#
#     helm install kv deploy/helm/shardkv --set image.repository=...

image:
  # Build the image with `docker build --file deploy/Dockerfile .`
  repository: shardkv
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Number of nodes, one per pod. Nodes beyond `foundingNodes` join the cluster and take their share
# of the data. Before you lower this value, drain the pods that will be removed with
# `shardkv ctl drain POD...`.
replicaCount: 3

# Number of nodes that bootstrap the cluster. Changing it after bootstrap has no effect.
foundingNodes: 3

# Initial number of Raft groups, replication factor (voters per group), and number of shards. The
# number of shards cannot be changed after bootstrap.
groups: 1
replicas: 3
shards: 64

# Additional node settings, named as in config.example.yaml. Example: `heal_grace_seconds: "300"`.
settings: {}

# Address to listen on. Use "::" on IPv6-only clusters.
listenHost: "0.0.0.0"

tls:
  # Enable TLS on all ports. Clients must also present a certificate unless `clientAuth` is false.
  enabled: true
  # Name of a Secret with tls.crt, tls.key and ca.crt, as created by cert-manager. The certificate
  # must be valid for *.RELEASE-shardkv-nodes.NAMESPACE.svc, RELEASE-shardkv.NAMESPACE.svc and
  # localhost, and allow both server and client authentication.
  secretName: shardkv-tls
  clientAuth: true

auth:
  # Name of a Secret with admin-password (at least 12 characters) and node-secret
  # (`openssl rand -hex 32`). A cluster that is bootstrapped with this Secret requires
  # authentication. If empty, every client has full access.
  secretName: ""

# Required if TLS is disabled. Confirms that anyone who can reach the pods can read and write.
insecureListen: false

storage:
  # At least 1Gi per node process, of which up to about 300 MiB stay free for compactions.
  # To enlarge existing volumes, see "Enlarging the disks" in docs/deployment.md.
  size: 10Gi
  # Defaults to the cluster's default StorageClass.
  className: ""
  accessModes: [ReadWriteOnce]

resources:
  requests:
    cpu: 500m
    memory: 512Mi
  limits:
    memory: 2Gi

service:
  type: ClusterIP
  # ClientIP or None. The web UI needs ClientIP, because a login is valid at only one pod. Defaults
  # to ClientIP, or to None for a LoadBalancer, because some cloud load balancers reject ClientIP.
  sessionAffinity: ""
  annotations: {}

# Direct connections use the ports `settings.direct_port_offset` (default 4) above client and peer.
ports:
  client: 7400
  peer: 7401
  http: 7402

# Limit voluntary disruptions to one pod at a time.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

# `hard` requires the pods to run on different machines, `soft` prefers it, and `none` disables
# anti-affinity.
podAntiAffinity: hard
topologyKey: kubernetes.io/hostname

# Pod label that holds the pod's zone. The replicas of a group are spread across zones (failure
# domains). Kubernetes 1.35 and later copy this label from the machine automatically. On earlier
# versions, your own admission policy must copy it when the pod is bound; otherwise the zones are
# unknown. Machines are distinguished even without the label.
zoneLabel: topology.kubernetes.io/zone
# Fixed location of all pods of this release, such as `eu/zone-a`. Overrides `zoneLabel`.
location: ""

# On shutdown, a pod is removed from the Service and keeps serving for `preStopSeconds`. It then has
# `terminationGracePeriodSeconds` to transfer its leaderships and close its connections.
terminationGracePeriodSeconds: 30
preStopSeconds: 5

# Wait until every group is healthy before an upgrade or a rollback, because Kubernetes stops the
# pod with the highest ordinal even if another pod is down. Disable this for an upgrade that repairs
# the cluster. The hook always rejects the removal of a pod that holds a replica.
waitBeforeUpgrade: true
# Timeout of the hook. Keep it one minute below Helm's --timeout, which defaults to 5m.
hookTimeoutSeconds: 240

# Keep each pod from starting its node until a restored directory has been copied to its volume.
# See "Restore into Kubernetes" in docs/disaster-recovery.md.
awaitRestore: false

# A CronJob that runs `shardkv backup --keep`. See "Scheduled backups" in docs/disaster-recovery.md.
backup:
  enabled: false
  schedule: "0 2 * * *"
  timeZone: Etc/UTC
  # Number of backups to keep. The volume needs space for one more.
  keep: 7
  # Name of an existing PersistentVolumeClaim. The chart does not create it, so that the backups
  # outlive the release.
  claimName: ""
  # Name of a Secret whose key `token` holds the token of a user with the backup permission.
  # Required if the cluster requires authentication.
  tokenSecretName: ""
  # Name of a Secret with a client certificate, in the format of `tls.secretName`. Defaults to the
  # nodes' certificate, which gives the job's pod full access.
  tlsSecretName: ""
  # Maximum read rate in MiB/s.
  rate: 24
  timeoutSeconds: 21600
  resources:
    requests:
      cpu: 100m
      memory: 128Mi
    limits:
      memory: 512Mi
  # A Deployment that runs `shardkv backup --follow`, for point-in-time recovery. It works with or
  # without the CronJob, and uses `tokenSecretName`, `tlsSecretName` and `rate` from above.
  follow:
    enabled: false
    # Name of an existing PersistentVolumeClaim, other than that of the CronJob.
    claimName: ""
    # Number of days for which points are kept.
    keepDays: 7
    # Interval between points, from 1 to 300.
    everySeconds: 10
    resources:
      requests:
        cpu: 100m
        memory: 128Mi
      limits:
        memory: 512Mi

# Restrict the client, direct and HTTP ports to the nodes and to pods that match `clientLabels`. Use
# `from` to allow other sources, such as the Prometheus namespace: `- namespaceSelector: ...`.
networkPolicy:
  enabled: false
  clientLabels: {}
  from: []

serviceAccount:
  create: true
  name: ""

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
