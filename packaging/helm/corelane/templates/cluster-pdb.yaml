{{- if .Values.cluster.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "corelane.cluster.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "corelane.labels" (list $ "cluster") | nindent 4 }}
spec:
  # Raft and the cache each tolerate the loss of one of three nodes.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "corelane.selectorLabels" (list $ "cluster") | nindent 6 }}
{{- end }}
