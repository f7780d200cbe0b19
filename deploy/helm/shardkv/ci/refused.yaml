# Each document must be refused, by the template or by the values' schema; `says` is in the reason.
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
# The chart sets it itself: twice in one list Helm refuses it.
- says: log_to
  values: {settings: {log_to: file}}
# A password does not belong into values, which Helm keeps and shows.
- says: additional properties
  values: {auth: {password: in the clear}}
- says: location
  values: {location: /zone-a}
- values: {settings: {hinted_handoff_prefixes: cart/, keep_writes: draft/}}
  says: have different values
