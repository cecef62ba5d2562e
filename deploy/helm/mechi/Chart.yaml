apiVersion: v2
name: mechi
description: A Raft-replicated key-value store with etcd's API
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.27.0-0"
keywords: [etcd, key-value, raft]
annotations:
  artifacthub.io/license: Apache-2.0
