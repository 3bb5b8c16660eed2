apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: app}
spec:
  rules: [{backendRefs: [{name: app, port: 80}]}]
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: app}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: HTTPRoute, name: app}]
  limits: [{name: clients, rate: 100000000, period: 1s, key: [client.address]}]
---
apiVersion: v1
kind: Service
metadata: {name: app}
spec:
  ports: [{port: 80}]
