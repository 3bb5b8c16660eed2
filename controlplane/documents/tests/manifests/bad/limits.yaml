apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: a}
spec:
  targetRefs: [{kind: Service, name: shop}]
  limits:
  - {name: a, rate: 0}
  - {name: 'a:b', rate: 1}
  - {name: c, rate: 1, key: [client.adress, 'header:', Route]}
  - {name: d, rate: 1, ipv4Prefix: 33, ipv6Prefix: 0, burst: 5000000000}
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: b}
spec:
  limits:
  - {name: a, rate: 1, period: 0s}
  - {name: b, rate: 1, period: 99999h, burst: 1000000}
  - {name: c, rate: 2, burst: 3, cost: 4}
  - {name: d, rate: 1, key: [path, 'header:X', 'header:x', path]}
  - {name: d, rate: 1}
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: c}
spec: {limits: [{name: shared, rate: 1}]}
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: d}
spec: {limits: [{name: shared, rate: 1}]}
---
# A bucket holds less than 2^32 - 1, so that a hit can be dearer than any.
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: e}
spec:
  limits:
  - {name: most, rate: 4294967295}
  - {name: most-at-once, rate: 1, burst: 4294967295}
  - {name: dearest, rate: 1, cost: 4294967295}
