# Paths and words as other programs take them.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: a}
spec:
  rules:
  - matches:
    - path: {value: '*'}
    - path: {value: api/*}
    - path: {value: '/users/{id}'}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: a}
addressType: IPv4
endpoints:
- {addresses: [10.0.0.1], conditions: {ready: yes}}
- {addresses: [10.0.0.2], conditions: {ready: "false"}}
ports: [{port: 80}]
