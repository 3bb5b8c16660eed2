# Names of all objects begin with this.
name: corelane

# Build the image with packaging/Dockerfile, and push it to your registry.
image:
  repository: corelane
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65534
  runAsGroup: 65534
  fsGroup: 65534
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

# The Gateway API controller and its proxy.
gateway:
  enabled: true

# The StatefulSet for the replicated cache, rate limits and jobs.
cluster:
  enabled: false
  # The number of pods, at least 3.
  replicas: 3
  # The DNS domain of the Kubernetes cluster.
  domain: cluster.local
  # A Secret with the keys `cluster-secret` and `password`. By default the chart creates one with random values.
  existingSecret: ""
  # `spec` of the Keyspace. It is applied once, when the cluster forms. Change it later with `corelane apply`.
  keyspace:
    cluster:
      primaries: 1
      replicas: 2
  # Threads of each pod that serve clients.
  shards: 1
  # Keep it well below the memory limit.
  maxmemory: 512mb
  resources:
    requests:
      cpu: 500m
      memory: 1Gi
    limits:
      memory: 1Gi
  storage:
    size: 8Gi
    # The default is the cluster's default class.
    className: ""
  # Further flags of `corelane serve`, such as --worker.
  extraArgs: []
  nodeSelector: {}
  tolerations: []
  # The default prefers a different machine for each pod.
  affinity: {}
