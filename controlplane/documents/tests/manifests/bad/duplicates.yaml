apiVersion: v1
kind: Service
metadata: {name: shop}
spec:
  ports:
  - {name: a, port: 80}
  - {name: a, port: 80}
  - {port: 81}
---
apiVersion: v1
kind: Service
metadata: {name: shop, namespace: default}
spec: {ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: shop, namespace: other}
spec: {ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: twice}
spec: {ports: [{port: 80}]}
spec: {ports: [{port: 81}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec:
  listeners:
  - {name: a, port: 8000, protocol: HTTP}
  - {name: a, port: 8001, protocol: HTTP}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  rules:
  - {name: a}
  - name: a
    matches:
    - headers: [{name: X-A, value: '1'}, {name: X-A, value: '2'}]
      queryParams: [{name: q, value: '1'}, {name: Q, value: '2'}, {name: q, value: '3'}]
