# Authentication without TLS, so that the auth Secret is the only Secret volume.
insecureListen: true
tls: {enabled: false}
auth: {secretName: shardkv-auth}
