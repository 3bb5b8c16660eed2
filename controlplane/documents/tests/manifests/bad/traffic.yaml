apiVersion: corelane.dev/v1
kind: TrafficPolicy
metadata: {name: one}
spec:
  targetRefs:
  - {kind: Service, name: shop}
  - {name: shpo}
  - {kind: HTTPRoute, name: shop}
  healthCheck: {type: TCP, path: /healthz, interval: 5ms, timeout: 0s, unhealthyThreshold: 0}
  circuitBreaker: {maxConnections: 5}
  retry: {attempts: 99, statuses: [200, 503], budgetPercent: 101}
---
apiVersion: corelane.dev/v1
kind: TrafficPolicy
metadata: {name: two}
spec:
  targetRefs: [{name: shop}]
  healthCheck: {path: healthz, host: 'a b'}
---
apiVersion: corelane.dev/v1
kind: TrafficPolicy
metadata: {name: three}
spec: {healthCheck: {}}
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec: {ports: [{port: 80, targetPort: "8080"}]}
