# As `kubectl get -o yaml` and the API server print several documents.
apiVersion: v1
kind: List
metadata: {resourceVersion: ""}
items:
- apiVersion: v1
  kind: Service
  metadata: {name: shop, annotations: {corelane.dev/balancer: round-robin}}
  spec: {ports: [{port: 80}]}
- apiVersion: v1
  kind: ServiceList
  items:
  - metadata: {name: other}
    spec: {ports: [{port: 81}]}
- apiVersion: corelane.dev/v1
  kind: Keyspace
  metadata: {name: default}
  spec: {maxmemory: 512Mi}
- apiVersion: gateway.networking.k8s.io/v1
  kind: HTTPRoute
  metadata: {name: shop}
  spec:
    rules:
    - matches: [{path: {value: /api/*}}]
      backendRefs: [{name: shop, port: 80}]
