apiVersion: v2
name: shardkv
description: A sharded, replicated key/value store. Each node runs in a pod with its own persistent volume.
type: application
version: 0.11.0
appVersion: "0.11.0"
kubeVersion: ">=1.27.0-0"
