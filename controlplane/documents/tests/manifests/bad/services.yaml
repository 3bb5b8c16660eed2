apiVersion: v1
kind: Service
metadata: {name: a, annotations: {corelane.dev/balance: round-robbin}}
spec: {ports: [{port: 80, targetPort: Http}]}
---
apiVersion: v1
kind: Service
metadata: {name: b}
spec: {ports: [{port: 80, targetPort: 9000}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: b-1, labels: {kubernetes.io/service-name: b}}
addressType: IPv4
endpoints:
- addresses: [10.0.0.1]
ports: [{port: 9001}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: b-2, labels: {kubernetes.io/service-name: b}}
addressType: IPv4
endpoints:
- addresses: ['::1']
- addresses: [10.0.0.1, 10.0.0.2]
- addresses: []
- addresses: [10.0.0]
- {addresses: [10.0.0.1], conditions: {ready: yes}}
ports: [{port: 9000}, {port: 9000}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: b-3}
addressType: IPv6
endpoints: []
ports: [{port: 9000}]
