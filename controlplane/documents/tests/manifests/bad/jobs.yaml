apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: a}
spec:
  schedule: 0 25 * * *
  timeZone: Europe/Berln
  command: {argv: [sleep, 5], env: {CORELANE_RUN: x}}
  jobTemplate: {spec: {}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: b}
spec:
  schedule: 0 25 * * *
  delivery: atMostOnce
  retries: {limit: 1}
  command: {argv: [sleep, '5']}
  http: {url: https://example.com}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: c}
spec: {http: {url: ftp://example.com, headers: {Host: x, 'a b': c}}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: d}
spec: {schedule: '@daily', dependsOn: [a, bb]}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: e}
spec: {schedule: '@daily', withItems: [' x'], placement: near, priority: -1, http: {url: 'https://a.example'}}
