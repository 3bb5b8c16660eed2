apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: a}
spec:
  parameters: {DAY: today}
  maxActiveRuns: 2
  pool: db
  everyNode: true
  overdueAfter: 2h
  keepRunsFor: 30d
  notify:
    - {events: [Failed], url: 'http://chat.example.com/hook'}
    - urlFrom: {secretKeyRef: {name: chat, key: url}}
  command:
    image: alpine:3.20
    args: [date]
    envFrom:
      - {secretRef: {name: db}, prefix: DB_}
      - {name: TOKEN, secretKeyRef: {name: api, key: token}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: b}
spec:
  http:
    url: http://10.0.0.7/
    headersFrom: [{name: Authorization, secretKeyRef: {name: api, key: token}}]
---
apiVersion: corelane.dev/v1
kind: JobPool
metadata: {name: db}
spec:
  slots: 4
---
apiVersion: corelane.dev/v1
kind: JobDefaults
metadata: {name: default}
spec:
  keepRunsFor: 12h
