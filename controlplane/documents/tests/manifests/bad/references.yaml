apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec:
  listeners:
  - {name: shop, port: 8000, protocol: HTTP, hostname: '*.example.com'}
  - {name: all, port: 8001, protocol: HTTP}
---
apiVersion: v1
kind: Service
metadata: {name: checkout}
spec: {ports: [{name: http, port: 80}, {name: admin, port: 81}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  parentRefs:
  - {name: wbe}
  - {name: web, sectionName: shpo}
  - {name: web, sectionName: shop, port: 8001}
  - {name: web, namespace: other}
  rules:
  - name: api
    backendRefs:
    - {name: chekout, port: 80}
    - {name: checkout, port: 8080}
    - {name: something-else-entirely, port: 80}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: orphan}
spec: {}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: stranger, namespace: other}
spec:
  parentRefs: [{name: web, namespace: default}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: elsewhere}
spec:
  parentRefs: [{name: web, sectionName: shop}]
  hostnames: [example.net, example.com]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: a, labels: {kubernetes.io/service-name: checkuot}}
addressType: IPv4
endpoints: []
ports: [{port: 80}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: b, labels: {kubernetes.io/service-name: checkout}}
addressType: IPv4
endpoints: []
ports: [{port: 9000}, {name: htpt, port: 9001}]
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: p}
spec:
  targetRefs: [{name: shpo}, {name: shop, sectionName: apis}]
  limits: [{name: a, rate: 1}]
