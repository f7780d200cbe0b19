# A template or the values schema must reject each case with an error that contains `says`.
- says: insecureListen
  values: {tls: {enabled: false}}
- says: secretName
  values: {tls: {enabled: true, secretName: ""}}
- says: foundingNodes
  values: {replicaCount: 3, foundingNodes: 5}
- says: additional properties
  values: {replicacount: 5}
- says: podAntiAffinity
  values: {podAntiAffinity: perhaps}
# YAML reads `off` as a boolean, and the node would not start with "false".
- says: http_actions
  values: {settings: {http_actions: false}}
# The chart already sets this variable, and Helm rejects a duplicate entry in the env list.
- says: log_to
  values: {settings: {log_to: file}}
# Passwords must not be passed as values, because Helm stores and displays them.
- says: additional properties
  values: {auth: {password: in the clear}}
- says: backup.claimName
  values: {backup: {enabled: true}}
- says: backup.tokenSecretName
  values: {auth: {secretName: shardkv-auth}, backup: {enabled: true, claimName: backups}}
- says: keep
  values: {backup: {keep: 0}}
- says: backup.follow.claimName must name
  values: {backup: {claimName: backups, follow: {enabled: true}}}
- says: must differ from backup.claimName
  values: {backup: {enabled: true, claimName: backups, follow: {enabled: true, claimName: backups}}}
- says: backup.tokenSecretName
  values: {auth: {secretName: shardkv-auth}, backup: {follow: {enabled: true, claimName: history}}}
- says: keepDays
  values: {backup: {follow: {keepDays: 0}}}
- says: everySeconds
  values: {backup: {follow: {everySeconds: 301}}}
- says: location
  values: {location: /zone-a}
- values: {settings: {hinted_handoff_prefixes: cart/, keep_writes: draft/}}
  says: have different values
