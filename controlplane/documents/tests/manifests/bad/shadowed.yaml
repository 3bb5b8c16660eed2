# A listener that is more specific decides alone: what attaches to another gets no request for its names.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wide}
spec:
  listeners:
  - {name: all, port: 8000, protocol: HTTP}
  - {name: other, port: 8001, protocol: HTTP}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: narrow}
spec:
  listeners:
  - {name: wild, port: 8000, protocol: HTTP, hostname: '*.example.com'}
  - {name: shop, port: 8000, protocol: HTTP, hostname: shop.example.com}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: dead}
spec:
  parentRefs: [{name: wide, sectionName: all}, {name: narrow, sectionName: wild}]
  hostnames: [shop.example.com]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: one-is-dead}
spec:
  parentRefs: [{name: wide, port: 8000}]
  hostnames: [example.com, '*.b.example.com', '*.com']
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: alive}
spec:
  parentRefs: [{name: wide}]
  hostnames: [shop.example.com]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: alive-too}
spec:
  parentRefs: [{name: narrow}]
  hostnames: [shop.example.com, '*.com', other.org]
