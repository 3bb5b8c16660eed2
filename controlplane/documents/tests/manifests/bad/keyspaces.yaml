apiVersion: corelane.dev/v1
kind: Keyspace
metadata: {name: other}
spec: {}
---
apiVersion: corelane.dev/v1
kind: Keyspace
metadata: {name: default}
spec: {maxmemory: 1tb, eviction: allkeys-lifo, durability: often}
---
apiVersion: corelane.dev/v1
kind: Keyspace
metadata: {name: default}
spec: {maxmemory: -1}
