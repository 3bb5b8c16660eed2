apiVersion: v1
kind: Service
metadata: {name: shop, labels: {version: 1, canary: true}}
spec: {ports: [{port: "80", targetPort: "8080"}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: shop-1, labels: {kubernetes.io/service-name: shop}}
addressType: IPv4
endpoints: [{addresses: [10.0.0.1], conditions: {ready: "true"}}]
ports: [{port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: flow}
spec:
  hostnames: [*.example.com, example.com]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: block}
spec:
  hostnames:
  - *.example.com
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: at}
spec:
  hostnames:
  - @example.com
