# What a wrong document refers to is told with what is wrong with it; what only follows is not.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: unknown-field}
foo: 1
spec:
  parentRefs:
  - {name: wbe}
  - {name: web, sectionName: chekout}
  rules:
  - backendRefs:
    - {name: missing, port: 80}
    - {name: missing-too, port: 0}
    - {name: shop, port: 81, wieght: 1}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: no-parent}
foo: 1
spec: {rules: [{backendRefs: [{name: shop, port: 80}]}]}
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: zero}
spec:
  targetRefs: [{name: missing}, {name: shop, sectionName: apis}, {name: Shop}]
  limits: [{name: taken, rate: 0}, {name: other, rate: 1}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: missing-1, labels: {kubernetes.io/service-name: missing}}
addressType: IPv4
endpoints: [{addresses: [x]}]
ports: [{port: 80}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: shop-1, labels: {kubernetes.io/service-name: shop}}
addressType: IPv4
endpoints: []
ports: [{nmae: admin, port: 80}, {name: Admin, port: 81}, {name: admin, port: 82}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: shop-2, labels: {kubernetes.io/service-name: 5}}
addressType: IPv4
endpoints: []
ports: [{port: 80}]
---
# Nothing is known of what these refer to.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: vague}
spec:
  parentRef: [{name: web}]
  hostnames: [Example.com]
  rules:
  - backendRefs:
    - {name: Missing, port: 80}
    - {name: missing, port: 80, namespace: 5}
    - {name: missing, port: 80, namespace: other}
    - {name: missing, port: 80, kind: Secret}
    - {nam: shop, port: 80}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: hostnames}
spec:
  parentRefs: [{name: web}]
  hostnames: [example.com, Other.com]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: namespace, namespace: A_1}
spec: {parentRefs: [{name: web}], rules: [{backendRefs: [{name: missing, port: 80}]}]}
---
# What is right.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec:
  gatewayClassName: corelane
  listeners: [{name: checkout, port: 8000, protocol: HTTP, hostname: '*.example.org'}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  parentRefs: [{name: web}]
  rules:
  - {name: api, backendRefs: [{name: shop, port: 80}, {name: broken, port: 80}, {name: twice, port: 1}]}
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec: {ports: [{name: http, port: 80}]}
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: right}
spec: {limits: [{name: taken, rate: 1}]}
---
# Documents that cannot be read at all, whose names can.
apiVersion: v1
kind: Service
metadata: {name: broken}
spec: {ports: [{port: 80}
---
apiVersion: v1
kind: Service
metadata: {name: twice}
spec: {}
spec: {}
---
# Wrong elsewhere: what refers to a part of these is checked; of those with a wrong part, it is not.
apiVersion: v1
kind: Service
metadata: {name: elsewhere}
foo: 1
spec: {ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: part}
spec: {ports: [{port: 80, nodePort: 1}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: elsewhere}
foo: 1
spec:
  gatewayClassName: corelane
  listeners: [{name: a, port: 8001, protocol: HTTP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: part}
spec:
  gatewayClassName: corelane
  listeners: [{name: A, port: 8002, protocol: HTTP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: elsewhere}
foo: 1
spec:
  parentRefs: [{name: elsewhere, sectionName: b}, {name: part, sectionName: b}]
  rules:
  - {name: a, backendRefs: [{name: elsewhere, port: 81}, {name: part, port: 81}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: part}
spec: {parentRefs: [{name: web}], rules: [{nmae: a}]}
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: parts}
spec:
  targetRefs: [{name: elsewhere, sectionName: b}, {name: part, sectionName: a}]
  limits: [{name: parts, rate: 1}]
