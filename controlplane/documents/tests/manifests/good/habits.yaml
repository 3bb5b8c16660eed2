# As programs and people write what is written otherwise elsewhere.
apiVersion: gateway.networking.k8s.io/v1beta1
kind: HTTPRoute
metadata: {name: !!str shop}
spec:
  rules:
  - &rule
    matches: [{path: {value: /a}}]
    backendRefs: [&shop {name: shop, port: 8e1}]
    timeouts: {request: 10s}
  - <<: *rule
    matches: [{path: {value: /b}}]
  - matches: [{path: {value: /c}}]
    backendRefs: [{<<: [*shop, {weight: 7, port: 1}], weight: 3}]
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec:
  type: ""
  ports: [{port: 80.0, protocol: "", appProtocol: "", targetPort: 0}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: shop-1, labels: {kubernetes.io/service-name: shop}}
addressType: IPv4
endpoints: [{addresses: [10.0.0.1]}]
ports: [{port: 0x2328, protocol: ""}]
---
apiVersion: corelane.dev/v1
kind: Keyspace
metadata: {name: default}
spec: {maxmemory: 5.36870912e+08}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: quoted, Namespace: web}
spec:
  rules:
  - matches: [{headers: [{name: X-Version, value: “beta”}]}]
    backendRefs: [{name: shop, port: 80}]
