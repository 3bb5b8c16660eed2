apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: one}
spec:
  listeners:
  - {name: a, port: 8000, protocol: HTTP}
  - {name: b, port: 8000, protocol: HTTP, hostname: a.example.com}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: two}
spec:
  listeners:
  - {name: a, port: 8000, protocol: HTTP}
  - {name: b, port: 8000, protocol: HTTP, hostname: a.example.com}
  - {name: c, port: 8000, protocol: HTTP, hostname: b.example.com}
