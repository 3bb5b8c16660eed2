apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: a}
spec: {dependsOn: [c], command: {argv: ['true']}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: b}
spec: {dependsOn: [a], command: {argv: ['true']}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: c}
spec: {dependsOn: [b], command: {argv: ['true']}}
