apiVersion: v2
name: shardkv
description: A sharded, replicated key/value store; each node is a pod with a volume of its own.
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.27.0-0"
