apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: backup, namespace: ops}
spec:
  schedule: '30 2 * * *'
  timeZone: Europe/Berlin
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 600
  missedRuns: all
  suspend: true
  command:
    argv: [sh, -c, 'echo $A']
    env: {A: b}
    directory: /srv
    user: backup
    limits: {cpu: 0.5, memory: 64Mi, processes: 20}
  timeout: 1h
  retries: {limit: 3, backoff: 1s, maxBackoff: 1m}
  successfulJobsHistoryLimit: 7
  failedJobsHistoryLimit: 8
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: check, namespace: ops}
spec:
  dependsOn: [backup]
  triggerRule: all_done
  delivery: atMostOnce
  withItems: [berlin, '7']
  nodeSelector: {disk: ssd}
  placement: fit
  priority: 5
  http:
    method: POST
    url: https://shop.example.com/done?x=1
    headers: {X-Key: k}
    body: '{}'
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: never}
spec: {schedule: 0 0 30 2 *, http: {url: http://shop.example.com}}
