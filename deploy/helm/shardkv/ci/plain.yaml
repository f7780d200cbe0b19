# TLS is disabled, and the optional features are set to the opposite of their defaults.
insecureListen: true
tls: {enabled: false}
podAntiAffinity: soft
podDisruptionBudget: {enabled: false}
waitBeforeUpgrade: false
service: {sessionAffinity: None}
preStopSeconds: 0
resources: {}
serviceAccount: {create: false}
