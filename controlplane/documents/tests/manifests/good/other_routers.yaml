# Paths that mean more to other routers.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: a}
spec:
  rules:
  - matches:
    - path: {value: /api/*}
    - path: {value: /users/:id}
    - path: {type: RegularExpression, value: /api/*}
    - path: {type: RegularExpression, value: /api/.*}
    - path: {value: '/v1/items:batch'}
