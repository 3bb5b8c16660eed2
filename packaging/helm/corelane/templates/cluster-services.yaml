{{- if .Values.cluster.enabled }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "corelane.cluster.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "corelane.labels" (list $ "cluster") | nindent 4 }}
spec:
  selector:
    {{- include "corelane.selectorLabels" (list $ "cluster") | nindent 4 }}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
    - {name: http, port: 8080, targetPort: http}
    - {name: rls, port: 8081, targetPort: rls}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "corelane.cluster.name" . }}-peers
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "corelane.labels" (list $ "cluster") | nindent 4 }}
spec:
  clusterIP: None
  # Pods become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector:
    {{- include "corelane.selectorLabels" (list $ "cluster") | nindent 4 }}
  ports:
    - {name: peer, port: 7900, targetPort: peer}
    - {name: redis, port: 6379, targetPort: redis}
    - {name: health, port: 9903, targetPort: health}
{{- end }}
