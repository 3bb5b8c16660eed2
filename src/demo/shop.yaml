# The services of the demo, their routes and their policies.
apiVersion: v1
kind: Service
metadata: {name: storefront}
spec: {ports: [{port: 80, appProtocol: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: catalog}
spec: {ports: [{port: 80, appProtocol: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: checkout}
spec: {ports: [{port: 80, appProtocol: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: inventory}
spec: {ports: [{port: 80, appProtocol: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: payments}
spec: {ports: [{port: 80, appProtocol: http}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  rules:
  - backendRefs: [{name: storefront, port: 80}]
  - matches: [{path: {value: /checkout}}]
    backendRefs: [{name: checkout, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: api}
spec:
  rules:
  - matches: [{path: {value: /api}}]
    backendRefs: [{name: catalog, port: 80}]
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: api}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: HTTPRoute, name: api}]
  limits:
  - {name: per-api-key, rate: 2, burst: 5, period: 1s, scope: cluster, key: ['header:X-Api-Key']}
---
apiVersion: corelane.dev/v1
kind: TrafficPolicy
metadata: {name: shop}
spec:
  targetRefs: [{kind: Service, name: storefront}, {kind: Service, name: checkout}]
  circuitBreaker: {errorPercent: 50}
---
apiVersion: corelane.dev/v1
kind: AccessPolicy
metadata: {name: payments}
spec:
  targetRefs: [{kind: Service, name: payments}]
  rules: [{workloads: [checkout]}]
