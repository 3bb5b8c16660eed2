apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: a}
spec: {schedule: '@daily', command: {argv: ['true']}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: b}
spec: {schedule: '@hourly', command: {argv: ['true']}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: c}
spec: {dependsOn: [a, b], command: {argv: ['true']}}
