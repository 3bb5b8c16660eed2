{{/* The prefix of all object names. */}}
{{- define "corelane.name" -}}
{{ .Values.name | trunc 50 | trimSuffix "-" }}
{{- end }}

{{- define "corelane.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* The labels that select one component's pods. The argument is (list $ "gateway"). */}}
{{- define "corelane.selectorLabels" -}}
app.kubernetes.io/name: corelane
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The labels of one component's objects. The argument is (list $ "gateway"). */}}
{{- define "corelane.labels" -}}
{{ include "corelane.selectorLabels" . }}
app.kubernetes.io/version: {{ (first .).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- end }}

{{/* Where the pods of a Deployment run. The argument is (list $ "gateway"). */}}
{{- define "corelane.scheduling" -}}
{{- $values := get (first .).Values (last .) -}}
topologySpreadConstraints:
- maxSkew: 1
  topologyKey: kubernetes.io/hostname
  whenUnsatisfiable: ScheduleAnyway
  labelSelector:
    matchLabels: {{- include "corelane.selectorLabels" . | nindent 6 }}
nodeSelector: {{ toJson $values.nodeSelector }}
tolerations: {{ toJson $values.tolerations }}
imagePullSecrets: {{ toJson (first .).Values.imagePullSecrets }}
{{- end }}

{{/*
What the containers of both controllers have in common. It ends with the list of volume mounts. The
argument is (list $ "gateway").
*/}}
{{- define "corelane.controllerContainer" -}}
{{- $root := first . -}}
name: corelane
image: {{ include "corelane.image" $root | quote }}
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
command: [corelane]
securityContext: {{ toJson $root.Values.securityContext }}
resources: {{ toJson (get $root.Values (last .)).resources }}
readinessProbe:
  httpGet: {path: /readyz, port: 9903}
  periodSeconds: 2
livenessProbe:
  httpGet: {path: /healthz, port: 9903}
  timeoutSeconds: 5
lifecycle:
  # Load balancers send new connections for some seconds after a pod has begun to terminate.
  preStop:
    exec:
      command: [sleep, "10"]
volumeMounts:
- {name: data, mountPath: /data}
{{- end }}

{{/*
A controller's ServiceAccount, the bindings of its Role and ClusterRole, its disruption budget, and the
Secret of its replicas. The argument is (list $ NAME "gateway").
*/}}
{{- define "corelane.controllerObjects" -}}
{{- $root := first . -}}
{{- $name := index . 1 -}}
{{- $labels := include "corelane.labels" (list $root (last .)) -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ $root.Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
{{- range list "ClusterRole" "Role" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ . }}Binding
metadata:
  name: {{ $name }}
  {{- if eq . "Role" }}
  namespace: {{ $root.Release.Namespace }}
  {{- end }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ . }}, name: {{ $name }}}
subjects:
- {kind: ServiceAccount, name: {{ $name }}, namespace: {{ $root.Release.Namespace }}}
{{- end }}
---
# The first replica stores the CA of all replicas here.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-replicas
  namespace: {{ $root.Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ $root.Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "corelane.selectorLabels" (list $root (last .)) | nindent 6 }}
{{- end }}

{{/*
The flags for traces and access logs. The argument is (list $ PREFIX ACCESS_LOG_FLAG). After
`helm upgrade --reuse-values`, values that an earlier chart lacked are missing.
*/}}
{{- define "corelane.telemetryFlags" -}}
{{- $values := (first .).Values -}}
{{- $tracing := $values.tracing | default dict -}}
{{- if $tracing.otlp }}
- {{ printf "--%sotlp=%s" (index . 1) $tracing.otlp | quote }}
- --{{ index . 1 }}trace-percent={{ dig "percent" 100 $tracing }}
{{- end }}
{{- if $values.accessLog }}
- {{ last . }}
{{- end }}
{{- end }}

{{/* "true" if the gateway calls the pods of the mesh with mutual TLS. */}}
{{- define "corelane.gatewayJoinsMesh" -}}
{{- if and .Values.mesh.enabled (dig "joinMesh" true .Values.gateway) }}true{{ end }}
{{- end }}

{{/* "true" if a DaemonSet redirects the connections of the mesh's pods. */}}
{{- define "corelane.usesCni" -}}
{{- if and .Values.mesh.enabled (dig "cni" "enabled" false .Values.mesh) }}true{{ end }}
{{- end }}

{{/* "true" if the gateway serves Ingresses. */}}
{{- define "corelane.servesIngresses" -}}
{{- if and (dig "ingress" "enabled" true .Values.gateway) (not .Values.gateway.only) }}true{{ end }}
{{- end }}
