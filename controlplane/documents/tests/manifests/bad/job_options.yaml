apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: a}
spec:
  parameters: {1DAY: x, CORELANE_RUN: x, MODE: x}
  maxActiveRuns: 0
  everyNode: true
  withItems: [x]
  keepRunsFor: 1w
  notify:
    - {events: [Fail], url: 'ftp://a/'}
    - {events: [Failed]}
  command:
    args: [date]
    env: {MODE: y}
    envFrom:
      - {secretKeyRef: {name: api, key: token}}
      - {secretRef: {name: db}, prefix: CORELANE_}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: b}
spec:
  http:
    url: http://10.0.0.7/
    headersFrom: [{name: Host, secretKeyRef: {name: api, key: token}}]
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: c}
spec:
  command: {image: --privileged}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: d}
spec:
  command: {env: {A: b}}
---
apiVersion: corelane.dev/v1
kind: JobDefaults
metadata: {name: team}
spec:
  keepRunsFor: 12h
