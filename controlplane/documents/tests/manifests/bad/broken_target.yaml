# What refers to a wrong document is not wrong itself: each fault is told once.
apiVersion: v1
kind: Service
metadata: {name: shop}
spec: {ports: [{port: eighty}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec: {}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  parentRefs: [{name: web}]
  rules: [{backendRefs: [{name: shop, port: 80}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: wrong}
spec: {parentRefs: web}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: shop-1, labels: {kubernetes.io/service-name: shop}}
addressType: IPv4
endpoints: []
ports: [{port: 80}]
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: p}
spec:
  targetRefs: [{name: wrong}]
  limits: [{name: a, rate: 1}]
