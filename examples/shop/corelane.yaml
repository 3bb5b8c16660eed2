# The shop's TLS, routes, limits and jobs. run.py fills in the ports and paths, and writes the
# result to .state/corelane.yaml.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: shop}
spec:
  listeners:
  - name: https
    port: $https_port
    protocol: HTTPS
    tls: {certificateRefs: [{certFile: $certificate, keyFile: $key}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  parentRefs: [{name: shop}]
  rules:
  - matches: [{path: {value: /static}}]
    filters:
    - {type: Compression}
    - {type: StaticFiles, staticFiles: {root: $public}}
  - matches: [{path: {value: /live}}]
    backendRefs: [{url: 'http://127.0.0.1:$live_port'}]
  # Django under WSGI sees no body without a Content-Length, which buffering adds. Buffering also
  # keeps slow uploads from holding Gunicorn's threads.
  - backendRefs: [{url: 'http://127.0.0.1:$web_port'}]
    filters: [{type: RequestOptions, requestOptions: {bufferBody: {maxSize: 8Mi}}}]
---
apiVersion: corelane.dev/v1
kind: ProxySettings
metadata: {name: default}
spec: {maxBodySize: 8Mi, headTimeout: 60s, bodyTimeout: 60s}
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: logins}
spec:
  targetRefs: [{kind: HTTPRoute, name: shop}]
  limits:
  - {name: logins, rate: 10, period: 1m, burst: 20, key: [client.address], when: {method: POST, path: /login}}
---
# newsletter.mjs enqueues one task for each recipient.
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: mail}
spec:
  maxActiveRuns: 4
  retries: {limit: 5}
  command: {argv: [$python, $jobs, mail], env: $job_environment}
---
# The nightly pipeline. Its two steps share a workspace.
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: export}
spec:
  schedule: '0 2 * * *'
  workspace: true
  retries: {limit: 2}
  command: {argv: [$python, $jobs, export], env: $job_environment}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: report}
spec:
  dependsOn: [export]
  command: {argv: [$python, $jobs, report], env: $job_environment}
