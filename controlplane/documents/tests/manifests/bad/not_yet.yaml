apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  useDefaultGateways: All
  rules:
  - matches:
    - path: {type: RegularExpression, value: /a}
      headers: [{type: RegularExpression, name: a, value: b}]
    filters: [{type: RequestRedirect}]
    retry: {attempts: 3}
    backendRefs:
    - {name: shop, namespace: other, port: 80, filters: []}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec:
  gatewayClassName: istio
  listeners:
  - {name: tls, port: 443, protocol: HTTPS, tls: {mode: Terminate}}
  - name: udp
    port: 81
    protocol: UDP
    allowedRoutes: {kinds: [], namespaces: {from: Selector}}
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec:
  type: LoadBalancer
  selector: {app: shop}
  ports: [{port: 80, protocol: UDP, appProtocol: kubernetes.io/ws, nodePort: 30000}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: shop-1, labels: {kubernetes.io/service-name: shop}}
addressType: FQDN
endpoints: [{addresses: [shop.internal], zone: a}]
ports: [{port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: UDPRoute
metadata: {name: shop}
