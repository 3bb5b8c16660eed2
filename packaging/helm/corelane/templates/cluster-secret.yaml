{{- if and .Values.cluster.enabled (not .Values.cluster.existingSecret) }}
{{- /* An upgrade keeps the values. */}}
{{- $current := (lookup "v1" "Secret" .Release.Namespace (include "corelane.cluster.name" .)).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "corelane.cluster.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "corelane.labels" (list $ "cluster") | nindent 4 }}
type: Opaque
data:
  {{- range $key := list "cluster-secret" "password" }}
  {{ $key }}: {{ get $current $key | default (randAlphaNum 40 | b64enc) | quote }}
  {{- end }}
{{- end }}
