# The jobs of the demo. It replaces JOB_SERVER with the address of its own server.
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: export-orders}
spec:
  schedule: '@every 1m'
  successfulJobsHistoryLimit: 10
  http: {url: 'http://JOB_SERVER/steps/export-orders'}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: build-report}
spec:
  dependsOn: [export-orders]
  successfulJobsHistoryLimit: 10
  http: {url: 'http://JOB_SERVER/steps/build-report'}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: update-search}
spec:
  dependsOn: [export-orders]
  successfulJobsHistoryLimit: 10
  http: {url: 'http://JOB_SERVER/steps/update-search'}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: send-summary}
spec:
  dependsOn: [build-report, update-search]
  successfulJobsHistoryLimit: 10
  http: {url: 'http://JOB_SERVER/steps/send-summary'}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: sync-rates}
spec:
  schedule: '@every 24h'
  http: {url: 'http://JOB_SERVER/rates'}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: welcome-mail}
spec:
  maxActiveRuns: 4
  queue: {rate: 6, period: 1m}
  http: {method: POST, url: 'http://JOB_SERVER/steps/welcome-mail'}
