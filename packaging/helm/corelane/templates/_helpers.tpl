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
