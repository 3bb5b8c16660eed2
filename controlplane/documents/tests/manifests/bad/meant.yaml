apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: My Shop}
spec:
  hostnames: [Shop.Example.com, "https://shop.example.com/", shop.example.com., "*", 127.0.0.1, bücher.example]
  rules:
  - match: []
    matches: [{path: {type: Prefix, value: api}}]
    backendRefs: [{serviceName: shop, servicePort: 80}]
    timeouts: {request: 10, backendRequest: 1.5s}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: one}
spec:
  hostnames: one.example.com
  rules: {backendRefs: []}
---
apiVersion: corelane.dev/v1
kind: AccessPolicy
metadata: {name: one}
spec: {dryRun: 1, defaultAction: ''}
---
apiVersion: corelane.dev/v1
kind: Keyspace
metadata: {name: default}
spec: {maxmemory: '512,000,000'}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: shop-1, labels: {kubernetes.io/service-name: shop}}
addressType: IPv4
endpoints: [{addresses: ['127.0.0.1:9000']}]
ports: [{port: $PORT}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
---
apiVersion: v1
kind: List
Items: []
---
apiVersion: v1
kind: List
items: {}
---
apiVersion: v1
kind: list
items: []
