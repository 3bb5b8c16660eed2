# Everything that this version has.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web, creationTimestamp: null, uid: 1-2}
spec:
  gatewayClassName: corelane
  listeners:
  - name: shop
    port: 8000
    protocol: HTTP
    hostname: '*.example.com'
    allowedRoutes: {namespaces: {from: All}}
  - {name: all, port: 8001, protocol: HTTP}
status: {conditions: [{type: Programmed, status: 'True'}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  parentRefs:
  - {group: gateway.networking.k8s.io, kind: Gateway, name: web, sectionName: shop}
  hostnames: [shop.example.com, example.net]
  rules:
  - name: api
    matches:
    - path: {type: PathPrefix, value: /api/}
      method: POST
      headers: [{name: X-Version, value: '2'}]
      queryParams: [{type: Exact, name: q, value: a b}]
    - path: {type: Exact, value: /health}
    backendRefs:
    - {name: shop, port: 80, weight: 3}
    - {kind: Service, group: '', name: shop, namespace: default, port: 81}
    timeouts: {request: 1m30s, backendRequest: 500ms}
  - backendRefs: [{name: shop, port: 81, weight: 0}]
---
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: other, namespace: other}
spec:
  parentRefs: [{name: web, namespace: default, port: 8000}]
---
apiVersion: v1
kind: Service
metadata:
  name: shop
  annotations: {corelane.dev/balance: round-robin}
spec:
  clusterIP: None
  ports:
  - {name: http, port: 80, targetPort: 9000, protocol: TCP, appProtocol: http}
  - {name: slow, port: 81, targetPort: web}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: shop-1, labels: {kubernetes.io/service-name: shop}}
addressType: IPv4
endpoints:
- addresses: [10.0.0.7]
  conditions: {ready: true, serving: true, terminating: false}
- {addresses: [10.0.0.8], conditions: {ready: false}}
- {addresses: [10.0.0.9], conditions: {ready: null}}
ports:
- {name: http, port: 9000, protocol: TCP}
- {name: slow, port: 9001}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: shop-2, labels: {kubernetes.io/service-name: shop}}
addressType: IPv6
endpoints: [{addresses: ['fd00::7']}]
ports: [{name: slow, port: 9001}]
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: all}
spec:
  targetRefs: [{name: shop}, {group: gateway.networking.k8s.io, kind: HTTPRoute, name: shop, sectionName: api}]
  limits:
  - {name: per-client, rate: 100, period: 1m, burst: 20, cost: 2, key: [client.address, 'header:X-Key'], ipv4Prefix: 24}
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: api}
spec:
  targetRefs: [{name: shop, sectionName: api}]
  limits:
  - {name: api, rate: 5, key: [path, route]}
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: named-only}
spec: {limits: [{name: named, rate: 4294967294}]}
---
apiVersion: corelane.dev/v1
kind: Keyspace
metadata: {name: default}
spec: {maxmemory: 512mb, eviction: allkeys-lru, durability: none}
