{{- $monitoring := .Values.monitoring | default dict }}
{{- $name := include "corelane.name" . }}
{{- $labels := merge (include "corelane.labels" (list $ "monitoring") | fromYaml) ($monitoring.labels | default dict) }}
{{- if dig "serviceMonitor" "enabled" false $monitoring }}
{{- range $component := concat (list "gateway" "mesh") (include "corelane.cluster.components" . | splitList " ") }}
{{- if (get $.Values (eq $component "proxies" | ternary "cluster" $component)).enabled }}
---
# The name of this Service becomes the label `job`.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name | trunc 47 | trimSuffix "-" }}-{{ $component }}-metrics
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "corelane.labels" (list $ "monitoring") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "corelane.selectorLabels" (list $ $component) | nindent 4 }}
  ports:
  - {name: metrics, port: 9903, targetPort: health}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "corelane.selectorLabels" (list $ "monitoring") | nindent 6 }}
  endpoints:
  - port: metrics
    path: /metrics
    interval: {{ $monitoring.serviceMonitor.interval | default "30s" }}
    # Keeps the label `service` of corelane_service_requests_total.
    honorLabels: true
{{- if and .Values.mesh.enabled (dig "serviceMonitor" "sidecars" true $monitoring) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}-sidecars
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  namespaceSelector: {any: true}
  selector:
    matchLabels: {corelane.dev/injected: "true"}
  podMetricsEndpoints:
  - path: /metrics
    interval: {{ $monitoring.serviceMonitor.interval | default "30s" }}
    honorLabels: true
    # The sidecar declares no port, so its address is built from the pod's IPv4 or IPv6 address.
    relabelings:
    - {action: keep, sourceLabels: [__meta_kubernetes_pod_container_name], regex: corelane-sidecar}
    - {action: replace, sourceLabels: [__meta_kubernetes_pod_ip], regex: '([^:]+)', replacement: '$1:15020', targetLabel: __address__}
    - {action: replace, sourceLabels: [__meta_kubernetes_pod_ip], regex: '(.*:.*)', replacement: '[$1]:15020', targetLabel: __address__}
{{- end }}
{{- end }}
{{- if dig "prometheusRule" "enabled" false $monitoring }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- toYaml $labels | nindent 4 }}
spec: {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if dig "dashboard" "enabled" false $monitoring }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  namespace: {{ .Release.Namespace | quote }}
  labels:
    grafana_dashboard: "1"
    {{- toYaml $labels | nindent 4 }}
data:
  corelane.json: | {{- .Files.Get "files/grafana.json" | nindent 4 }}
{{- end }}
