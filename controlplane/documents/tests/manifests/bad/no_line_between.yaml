apiVersion: v1
kind: Service
metadata: {name: a}
spec: {ports: [{port: 80}]}

apiVersion: v1
kind: Service
metadata: {name: b}
spec: {ports: [{port: 80}]}
---
apiVersion: v1
Kind: Service
metadata: {name: c}
