# Six nodes, five of which bootstrap four groups, with all optional features enabled.
replicaCount: 6
foundingNodes: 5
groups: 4
shards: 128
settings: {heal_grace_seconds: 300, ballast_bytes: 268435456, log_format: json, heal: true}
image: {repository: registry.example/shardkv, tag: "1.2.3", pullSecrets: [{name: registry}]}
storage: {size: 100Gi, className: fast}
service: {type: LoadBalancer, annotations: {example.org/internal: "true"}}
podAntiAffinity: none
podAnnotations: {prometheus.io/scrape: "true"}
podLabels: {team: storage}
nodeSelector: {disk: nvme}
tolerations: [{key: dedicated, operator: Equal, value: storage, effect: NoSchedule}]
priorityClassName: important
networkPolicy: {enabled: true, clientLabels: {uses: shardkv}}
auth: {secretName: shardkv-auth}
awaitRestore: true
hookTimeoutSeconds: 840
location: eu/zone-a
