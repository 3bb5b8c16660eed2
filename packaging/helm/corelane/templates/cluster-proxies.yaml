{{- if and .Values.cluster.enabled (int .Values.cluster.proxyReplicas) }}
{{- $name := include "corelane.cluster.proxiesName" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "corelane.labels" (list $ "proxies") | nindent 4 }}
spec:
  selector:
    {{- include "corelane.selectorLabels" (list $ "proxies") | nindent 4 }}
  ports:
    - {name: http, port: 8080, targetPort: http}
    - {name: rls, port: 8081, targetPort: rls}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "corelane.labels" (list $ "proxies") | nindent 4 }}
spec:
  clusterIP: None
  # A pod becomes ready only after the cluster has reached it.
  publishNotReadyAddresses: true
  selector:
    {{- include "corelane.selectorLabels" (list $ "proxies") | nindent 4 }}
  ports:
    - {name: peer, port: 7900, targetPort: peer}
    - {name: health, port: 9903, targetPort: health}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "corelane.labels" (list $ "proxies") | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "corelane.selectorLabels" (list $ "proxies") | nindent 6 }}
{{- end }}
