apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: a}
spec:
  hostnames: ['*', '1.2.3.4', 'Shop.example.com', 'a.*.com', 'shop.example.com:80']
  rules:
  - matches:
    - path: {value: '/a//b'}
    - path: {value: '/a/../b'}
    - path: {value: '/a?b=c'}
    - path: {type: Exact, value: '/%2f'}
    - path: {value: '/1/2/3/4/5/6/7/8/9/10/11/12/13/14/15/16/17/18/19/20/21/22/23/24/25/26/27/28/29/30/31/32'}
    - queryParams: [{name: 'a b', value: c}]
    timeouts: {request: 1s, backendRequest: 2s}
  - timeouts: {request: 0s, backendRequest: 2s}
  - timeouts: {request: 2s, backendRequest: 2001ms}
  - timeouts: {request: 1 day}
---
# What no request has.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: b}
spec:
  rules:
  - matches:
    - method: CONNECT
    - headers:
      - {name: a, value: ' one'}
      - {name: b, value: "one\t"}
      - {name: c, value: "one\ntwo"}
      - {name: d, value: " "}
      - {name: e, value: "one \t two é"}
    - queryParams: [{name: a, value: ' one '}]
