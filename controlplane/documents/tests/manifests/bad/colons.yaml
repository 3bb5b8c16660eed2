# The space after a colon is missing.
apiVersion: v1
kind:Service
metadata: {name: a}
---
apiVersion:v1
kind: Service
metadata: {name: b}
---
apiVersion: v1
kind: Service
metadata:
  name:c
spec: {ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: d}
spec: {ports: [{port:80}]}
