# Scheduled and continuous backups with TLS, authentication and a network policy.
auth: {secretName: shardkv-auth}
networkPolicy: {enabled: true, clientLabels: {shardkv-client: "true"}}
backup:
  enabled: true
  claimName: shardkv-backups
  tokenSecretName: shardkv-backup-token
  tlsSecretName: shardkv-backup-tls
  follow: {enabled: true, claimName: shardkv-history}
