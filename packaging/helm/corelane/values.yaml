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
