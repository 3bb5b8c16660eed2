# Connections to two ports, beside requests to the default one.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: data}
spec:
  listeners:
  - {name: postgres, port: 5432, protocol: TCP}
  - {name: cache, port: 6380, protocol: TCP}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: postgres}
spec:
  parentRefs: [{name: data, sectionName: postgres}]
  rules:
  - name: all
    backendRefs:
    - {name: postgres, port: 5432, weight: 9}
    - {name: postgres, port: 5433}
---
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: TCPRoute
metadata: {name: cache}
spec:
  parentRefs: [{name: data, port: 6380}]
  rules:
  - backendRefs: [{name: postgres, port: 5433}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: web}
spec:
  rules:
  - backendRefs: [{name: postgres, port: 5433}]
---
apiVersion: v1
kind: Service
metadata: {name: postgres}
spec:
  ports:
  - {name: main, port: 5432}
  - {name: spare, port: 5433}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: postgres, labels: {kubernetes.io/service-name: postgres}}
addressType: IPv4
endpoints: [{addresses: [10.0.0.7]}]
ports:
- {name: main, port: 5432}
- {name: spare, port: 15432}
