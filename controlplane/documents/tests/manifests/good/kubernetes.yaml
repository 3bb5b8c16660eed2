# As kubectl prints them: every default is written out.
apiVersion: v1
kind: Service
metadata:
  annotations: null
  creationTimestamp: "2026-01-01T00:00:00Z"
  name: shop
  namespace: ""
  resourceVersion: "7"
  uid: 0b1e
spec:
  allocateLoadBalancerNodePorts: true
  clusterIP: 10.96.12.7
  clusterIPs: [10.96.12.7]
  externalIPs: []
  externalTrafficPolicy: Cluster
  healthCheckNodePort: 0
  internalTrafficPolicy: Cluster
  ipFamilies: [IPv4]
  ipFamilyPolicy: SingleStack
  ports:
  - {name: "", nodePort: 0, port: 80, protocol: TCP, targetPort: 8080}
  publishNotReadyAddresses: false
  selector: {app: shop}
  sessionAffinity: None
  sessionAffinityConfig: {}
  type: ClusterIP
status: {loadBalancer: {}}
---
addressType: IPv4
apiVersion: discovery.k8s.io/v1
endpoints:
- addresses: [10.1.0.7]
  conditions: {ready: true, serving: true, terminating: false}
  hints: {forZones: [{name: a}]}
  hostname: shop-0
  nodeName: one
  targetRef: {kind: Pod, name: shop-0, namespace: default, uid: 0b1f}
  zone: a
kind: EndpointSlice
metadata:
  generateName: shop-
  labels: {kubernetes.io/service-name: shop}
  name: shop-abcde
  ownerReferences: [{apiVersion: v1, kind: Service, name: shop, controller: true}]
ports:
- {name: "", port: 8080, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata: {name: idle}
spec: {clusterIP: None, clusterIPs: [None], ports: [{port: 80}], selector: {app: idle}}
---
# Without pods.
addressType: IPv4
apiVersion: discovery.k8s.io/v1
endpoints: null
kind: EndpointSlice
metadata: {name: idle-abcde, labels: {kubernetes.io/service-name: idle}}
ports: null
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec:
  addresses: []
  allowedListeners: {namespaces: {from: None}}
  defaultScope: None
  gatewayClassName: corelane
  infrastructure: {}
  listeners:
  - allowedRoutes:
      kinds: [{group: gateway.networking.k8s.io, kind: HTTPRoute}]
      namespaces: {from: Same}
    name: http
    port: 8000
    protocol: HTTP
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  useDefaultGateways: None
  parentRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: web}]
  rules:
  - backendRefs: [{group: "", kind: Service, name: shop, port: 80, weight: 1, filters: []}]
    filters: []
    matches: [{path: {type: PathPrefix, value: /}}]
