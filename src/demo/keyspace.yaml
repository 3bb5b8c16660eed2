apiVersion: corelane.dev/v1
kind: Keyspace
metadata: {name: default}
spec:
  maxmemory: 64mb
  cluster: {primaries: 1, replicas: 2, acknowledge: replicas}
