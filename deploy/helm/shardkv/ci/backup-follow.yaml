# A continuous backup without the CronJob, with a token but no TLS, on dedicated machines.
tls: {enabled: false}
insecureListen: true
auth: {secretName: shardkv-auth}
networkPolicy: {enabled: true, clientLabels: {shardkv-client: "true"}}
image: {pullSecrets: [{name: registry}]}
nodeSelector: {pool: storage}
tolerations: [{key: storage, operator: Exists}]
backup:
  tokenSecretName: shardkv-backup-token
  follow: {enabled: true, claimName: shardkv-history, keepDays: 30, everySeconds: 5}
