apiVersion: v1
kind: Service
metadata: {name: a
spec: {}
---
apiVersion: v1
kind: Service
metadata: {name: b}
spec: {ports: [{port: 0}]}
---
just a text
---
- a list
---
kind: Service
---
metadata: {name: c}
---
apiVersion: v1
kind: !thing Service
