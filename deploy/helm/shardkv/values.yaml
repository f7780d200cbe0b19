# Everything that may be chosen. `helm install kv deploy/helm/shardkv --set image.repository=...`

image:
  # Built by `docker build --file deploy/Dockerfile .`
  repository: shardkv
  # The chart's appVersion if empty.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Nodes, one a pod. More than `foundingNodes` are spares that healing and `shardkv ctl` make use of.
# Before you lower this, drain the pods that will be removed: `shardkv ctl drain POD...`.
replicaCount: 3

# The cluster is founded with so many, once; later changes of it change nothing.
foundingNodes: 3

# Groups that the cluster is founded with, voters of each, and shards for ever.
groups: 1
replicas: 3
shards: 64

# Other settings of a node by their names in config.example.yaml, such as `heal_grace_seconds: "300"`.
settings: {}

# Where the ports are opened; "::" on clusters without IPv4.
listenHost: "0.0.0.0"

tls:
  # All ports speak TLS; clients show a certificate, too, unless `clientAuth` is false.
  enabled: true
  # A secret with tls.crt, tls.key and ca.crt (as cert-manager makes it). The certificate names
  # *.RELEASE-shardkv-nodes.NAMESPACE.svc, RELEASE-shardkv.NAMESPACE.svc and localhost.
  secretName: shardkv-tls
  clientAuth: true

auth:
  # A secret with admin-password (12 characters or more) and node-secret (`openssl rand -hex 32`). A
  # cluster that is founded with it asks everybody who they are. Empty: whoever connects may do everything.
  secretName: ""

# Without TLS: say that everybody who reaches the pods may read and write.
insecureListen: false

storage:
  size: 10Gi
  # The cluster's default class if empty.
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
  # ClientIP or None. A web UI login is valid at one pod only, so the UI needs ClientIP. If empty:
  # ClientIP, but None for a LoadBalancer, because some cloud load balancers reject ClientIP.
  sessionAffinity: ""
  annotations: {}

ports:
  client: 7400
  peer: 7401
  http: 7402

# One pod at a time may be taken away on purpose.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

# hard: no two pods on one machine; soft: rather not; none.
podAntiAffinity: hard
topologyKey: kubernetes.io/hostname

# The copies of a group are kept in different zones: a pod's zone is this label of the pod. Kubernetes
# 1.35 and later copy it from the machine by themselves; in earlier ones a policy of yours must, when the
# pod is bound, or nobody knows the zones. Machines are told apart without it.
zoneLabel: topology.kubernetes.io/zone
# Where all pods of this release are, if you know it better, such as `eu/zone-a`. Then no label is read.
location: ""

# Time for leaderships to be handed on and connections to end, after `preStopSeconds` in which the
# pod is out of the Service and still answers.
terminationGracePeriodSeconds: 30
preStopSeconds: 5

# Before an upgrade or a rollback, wait until every group is healthy: Kubernetes stops the highest pod
# even if a lower one is down. Turn this off for an upgrade that repairs the cluster. Removing a pod
# that holds a replica is refused either way.
waitBeforeUpgrade: true
# How long the hook waits. Keep this a minute below Helm's --timeout, which defaults to 5m.
hookTimeoutSeconds: 240

# Keep each pod from starting its node until a restored directory has been copied to its volume.
# See "Restore into Kubernetes" in docs/disaster.md.
awaitRestore: false

# Let only pods with these labels, besides the nodes themselves, reach the clients' ports; and peers
# of other kinds, such as the namespace that Prometheus is in: `- namespaceSelector: ...`.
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
