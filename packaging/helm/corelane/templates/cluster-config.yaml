{{- if .Values.cluster.enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "corelane.cluster.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "corelane.labels" (list $ "cluster") | nindent 4 }}
data:
  keyspace.yaml: |
    apiVersion: corelane.dev/v1
    kind: Keyspace
    metadata:
      name: default
    spec:
      {{- toYaml .Values.cluster.keyspace | nindent 6 }}
{{- end }}
