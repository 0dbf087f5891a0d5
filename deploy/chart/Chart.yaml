apiVersion: v2
name: keydeck
description: Keydeck, an etcd-compatible key-value server, its operator and its console
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.29.0-0"  # the CRDs' rules call quantity()
