apiVersion: v1
kind: Service
metadata: {name: api}
spec: {ports: [{port: 80}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: canary}
spec:
  parentRefs: [{group: '', kind: Service, name: apo}, {group: '', kind: Service, name: api, port: 81}]
  rules:
  - filters: [{type: RequestMirror, requestMirror: {backendRef: {name: shadow, port: 80}}}]
---
apiVersion: corelane.dev/v1
kind: AccessPolicy
metadata: {name: api}
spec:
  targetRefs: [{kind: HTTPRoute, name: canary}]
  rules: [{workloads: [a/b/c]}]
---
apiVersion: corelane.dev/v1
kind: TrafficPolicy
metadata: {name: api}
spec: {targetRefs: [{name: api}], failover: [north]}
---
apiVersion: corelane.dev/v1
kind: RemoteCluster
metadata: {name: east}
spec: {trustDomain: example.org, addresses: ['192.0.2.1:7900']}
---
apiVersion: corelane.dev/v1
kind: RemoteCluster
metadata: {name: west}
spec: {trustDomain: example.org, addresses: ['192.0.2.2:7900']}
