apiVersion: corelane.dev/v1
kind: ProxySettings
metadata: {name: default}
spec: {headTimeout: 1ms, bodyTimeout: soon, maxHeadSize: 1kb, maxBodySize: -1}
---
apiVersion: corelane.dev/v1
kind: ProxySettings
metadata: {name: other}
spec: {}
