apiVersion: v1
kind: Service
metadata: {name: shop}
spec: {ports: [{port: 443}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: shop}
spec:
  targetRefs: [{group: '', kind: Service, name: shop}]
  validation:
    hostname: shop.internal
    subjectAltNames:
    - {type: URI, hostname: shop.internal}
    - {type: Hostname, hostname: shop.internal, uri: 'spiffe://example.org/shop'}
    - {type: URI, uri: shop}
