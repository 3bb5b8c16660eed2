apiVersion: v2
name: corelane
description: A Gateway API controller, a service mesh, and a replicated Redis-compatible cache
type: application
version: 0.6.0
appVersion: "0.6.0"
# Native sidecars are enabled by default since 1.29.
kubeVersion: ">=1.29.0-0"
