# Paths that no request has, since it is matched by its normal form or refused before.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: a}
spec:
  rules:
  - matches:
    - path: {value: '/x/%2e%2e/y'}
    - path: {value: '/a/../b'}
    - path: {type: Exact, value: '/a/%2E'}
    - path: {value: '/..'}
    - path: {value: '/public/..;/admin'}
    - path: {value: '/public/a%5c..'}
    - path: {type: Exact, value: '/a%00b'}
    - path: {value: '/a%2fb'}
    - path: {value: '/%61%4'}
