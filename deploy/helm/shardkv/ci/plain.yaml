# Without TLS, and every optional part switched the other way.
insecureListen: true
tls: {enabled: false}
podAntiAffinity: soft
podDisruptionBudget: {enabled: false}
waitBeforeUpgrade: false
service: {sessionAffinity: None}
preStopSeconds: 0
resources: {}
serviceAccount: {create: false}
