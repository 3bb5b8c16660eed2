apiVersion: gateway.networking.k8s.io/v1beta1
kind: HTTPRoute
metadata: {name: a}
spec: {}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRuote
metadata: {name: a}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: a}
---
kind: [HTTPRoute]
