apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: data}
spec:
  listeners:
  - {name: two, port: 5433, protocol: TCP, hostname: a.com}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: mixed}
spec:
  listeners:
  - {name: one, port: 5432, protocol: TCP}
  - {name: web, port: 5432, protocol: HTTP}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: raw}
spec:
  listeners:
  - {name: one, port: 5434, protocol: TCP}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: first}
spec:
  parentRefs: [{name: raw}]
  rules:
  - backendRefs: [{name: a, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: second}
spec:
  parentRefs: [{name: raw}]
  rules:
  - backendRefs: [{name: a, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: rules}
spec:
  parentRefs: [{name: raww}]
  rules:
  - backendRefs: [{name: a, port: 80}]
  - backendRefs: [{name: a, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1alpha3
kind: TCPRoute
metadata: {name: nothing}
spec:
  hostnames: [a.com]
  rules: [{}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: web}
spec:
  parentRefs: [{name: raw}]
---
apiVersion: v1
kind: Service
metadata: {name: a}
spec: {ports: [{port: 80}]}
