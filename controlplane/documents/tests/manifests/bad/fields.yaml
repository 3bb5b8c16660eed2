apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: Shop, labels: {a: 1}}
spec:
  hostname: [shop.example.com]
  hostnames: shop.example.com
  rules:
  - matchs:
    - path: /api
    matches:
    - path: /api
    - path: {typ: Exact, type: PathPrefx, value: api}
      method: get
    - headers:
      - {name: "X Y", value: 1}
    backendRefs:
    - name: shop
      port: http
      weight: -1
    - {name: 7, port: 70000}
    - 'shop:80'
    timeouts: {request: 10, backendRequest: 1.5s}
stat: {}
---
apiVersion: v1
kind: Service
metadata: {namespace: shop}
spec: {ports: [], zzz: 1}
