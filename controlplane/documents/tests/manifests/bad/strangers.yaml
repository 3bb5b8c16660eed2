apiVersion: v1
kind: Service
metadata: {name: a}
<<<<<<< HEAD
spec: {ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: b}
spec: {ports: [{port: {{ .Values.port }}}]}
---
apiVersion: v1
kind: Service
metadata: {name: c}
spec: {ports: [{port: ${PORT}}]}
---
apiVersion: v1
kind: Service
metadata: {name: d}
spec:
	ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: e}
 ---
---
apiVersion: v1
kind: Service
metadata: {name: “f”}
spec:
  ports:
  – {port: 80}
---
apiVersion: v1
kind: Service
metadata: {name: g, annotations: &notes {a: b}}
spec: {ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: h, annotations: *notes}
spec: {ports: [{port: 80}]}
