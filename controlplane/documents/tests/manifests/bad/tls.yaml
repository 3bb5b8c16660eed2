apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wrong}
spec:
  listeners:
  - {name: raw, port: 1, protocol: TCP, tls: {certificateRefs: [{name: own}]}}
  - {name: plain, port: 2, protocol: HTTP, tls: {certificateRefs: [{name: own}]}}
  - {name: none, port: 3, protocol: TLS}
  - {name: passed, port: 4, protocol: TLS, tls: {mode: Passthrough, certificateRefs: [{name: own}]}}
  - {name: requests, port: 5, protocol: TLS, tls: {certificateRefs: [{name: own}]}, allowedRoutes: {kinds: [{kind: HTTPRoute}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: data}
spec:
  listeners:
  - {name: a, port: 5432, protocol: TLS, hostname: a.test, tls: {certificateRefs: [{name: own}]}}
  - {name: b, port: 5432, protocol: HTTPS, hostname: b.test, tls: {certificateRefs: [{name: own}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: first}
spec:
  parentRefs: [{name: data, sectionName: a}]
  rules: [{backendRefs: [{name: a, port: 80}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: second}
spec:
  parentRefs: [{name: data, sectionName: a}]
  rules: [{backendRefs: [{name: a, port: 80}]}]
---
apiVersion: v1
kind: Service
metadata: {name: a}
spec: {ports: [{port: 80}]}
---
apiVersion: v1
kind: Secret
metadata: {name: own}
type: kubernetes.io/tls
stringData: {tls.crt: certificate, tls.key: key}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata: {name: encrypted}
