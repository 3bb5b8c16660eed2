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

# Traces of the gateway and of the sidecars.
tracing:
  # An OpenTelemetry collector for OTLP over HTTP, such as http://collector.monitoring:4318.
  otlp: ""
  # The share of the requests without a traceparent header that are sampled.
  percent: 100
# The gateway and the sidecars write a JSON line for each request and connection to standard output.
accessLog: false

# Objects for the Prometheus Operator and for Grafana.
monitoring:
  # A ServiceMonitor for the pods of the gateway, the mesh's control plane and the cluster.
  serviceMonitor:
    enabled: false
    interval: 30s
    # With the mesh: also a PodMonitor for the injected sidecars of all namespaces.
    sidecars: true
  # A PrometheusRule with the alerts of packaging/alerts.yaml.
  prometheusRule:
    enabled: false
  # A ConfigMap with the label grafana_dashboard, which Grafana's sidecar loads.
  dashboard:
    enabled: false
  # Further labels of these objects, such as the `release` by which Prometheus selects them.
  labels: {}

# The Gateway API controller and its proxy.
gateway:
  enabled: true
  replicas: 2
  # Creates the GatewayClass, if the cluster has the CRDs of the Gateway API.
  createClass: true
  # The Gateways to serve, as NAMESPACE/NAME. The default is all of our classes.
  only: []
  ingress:
    # Serves the Ingresses whose class has the release's `name`, unless `only` is set.
    enabled: true
    # Makes that the class of new Ingresses without one.
    default: false
    # Further classes to serve, such as nginx once its own controller is gone.
    extraClasses: []
    # Sets and removes the headers that ingress-nginx does by default, such as HSTS, and
    # follows X-Accel-Redirect.
    nginxHeaders: false
    # Denies an Ingress whose snippets have include, rewrite, try_files or other unsupported routing.
    strictSnippets: false
    # Enforces the annotations limit-rps, limit-rpm and limit-connections.
    rateLimits: false
  # Listeners use this host. The port itself is for HTTP. '[::]:8080' adds IPv6.
  listen: 0.0.0.0:8080
  # Threads of the proxy in each pod.
  shards: 2
  # Serves HTTP/3 over UDP, on each port of the Service whose name begins with https.
  http3: false
  # With mesh.enabled, calls pods that have a sidecar with mutual TLS, on their port 15006.
  joinMesh: true
  # Further flags of `corelane serve`, such as --log-format=json.
  extraArgs: []
  service:
    type: LoadBalancer
    # Each port of a Gateway's listener must be here, too.
    ports:
    - {name: http, port: 80}
    - {name: https, port: 443}
    # Local keeps the clients' addresses, which AccessPolicies and rate limits need.
    externalTrafficPolicy: Local
    annotations: {}
    # Where the UDP ports of http3 are: Shared puts them into this Service, and Separate into
    # NAME-udp, which needs the same external address. By default `helm install` shares, and
    # an upgrade that adds a port does not. `helm template` needs a value. Helm 3 and `kubectl apply`
    # lose the TCP port when they add or remove the UDP port of a live Service.
    http3: ""
    # The annotations of NAME-udp.
    udpAnnotations: {}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []

# Sidecars for the pods of namespaces with the label corelane.dev/inject=true.
mesh:
  enabled: false
  replicas: 2
  trustDomain: cluster.local
  # A Secret in this namespace with tls.crt, tls.key and ca.crt of your own CA, which then signs for pods.
  issuerSecret: ""
  # The control plane listens on this host. Use '[::]' if the cluster's primary address family is IPv6.
  listenHost: 0.0.0.0
  # Ports without appProtocol take their protocol from their name, such as http-web or grpc.
  protocolFromPortNames: false
  # Sidecars run plain HTTP probes, too. Otherwise any pod may request the path of such a probe.
  rewriteHTTPProbes: false
  # The control plane may read all Secrets, for the API keys and passwords of AuthPolicies on Services. With false it
  # reads only its own, and sidecars reject those credentials. Tokens and forward authentication still work.
  readSecrets: true
  # The CNI mode: a DaemonSet redirects the connections of pods, which then need no privileges and fit the
  # Pod Security level baseline. The release's own namespace needs the level privileged.
  cni:
    enabled: false
    # The directory of the node in which the container runtime mounts the network namespaces of pods.
    namespacesDir: /var/run/netns
    # Some clusters allow this class outside kube-system only with a ResourceQuota for it.
    priorityClassName: system-node-critical
    resources:
      requests: {cpu: 10m, memory: 32Mi}
  # Resources of the injected containers. A namespace with a ResourceQuota may need limits, too. In a Guaranteed
  # pod the containers request their limits, which default to 250m and 128Mi.
  sidecarResources:
    requests: {cpu: 10m, memory: 32Mi}
  extraArgs: []
  resources:
    requests: {cpu: 50m, memory: 64Mi}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []

# The StatefulSet for the replicated cache, rate limits and jobs.
cluster:
  enabled: false
  # The number of pods, at least 3.
  replicas: 3
  # Further pods with --proxy-only, and a Service of their own that does not depend on the cache.
  proxyReplicas: 0
  # The DNS domain of the Kubernetes cluster.
  domain: cluster.local
  # A Secret with the keys `cluster-secret` and `password`. By default the chart creates one with random values.
  existingSecret: ""
  # `spec` of the Keyspace. It is applied once, when the cluster forms. Change it later with `corelane apply`.
  keyspace:
    cluster:
      primaries: 1
      replicas: 2
  # The pod label whose value becomes --zone. Without that label a pod has no zone.
  zoneLabel: topology.kubernetes.io/zone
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
  # The same for the pods of proxyReplicas.
  proxyExtraArgs: []
  nodeSelector: {}
  tolerations: []
  # The default prefers a different machine for each pod.
  affinity: {}
