apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: a}
spec: {command: {argv: [a]}, withItems: [x], withItemsFrom: {job: b, value: FILES}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: b}
spec: {command: {argv: [a]}, dependsOn: [c], workspace: true}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: c}
spec: {command: {argv: [a]}, waitFor: {interval: 1ms}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: d}
spec: {command: {argv: [a], volumes: [{hostPath: /srv, mountPath: /data}]}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: e}
spec: {command: {image: a, volumes: [{hostPath: /srv/../etc, mountPath: '/data:rw'}]}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: f}
spec: {command: {image: a, volumes: [{mountPath: /a}, {hostPath: /srv, mountPath: /a}]}}
