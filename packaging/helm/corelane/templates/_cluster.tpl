{{/* A StatefulSet's name has at most 52 characters, since labels contain it with a suffix. */}}
{{- define "corelane.cluster.name" -}}
{{ include "corelane.name" . | trunc 44 | trimSuffix "-" }}-cluster
{{- end }}

{{- define "corelane.cluster.proxiesName" -}}
{{ include "corelane.name" . | trunc 44 | trimSuffix "-" }}-proxies
{{- end }}

{{/* The components that have a StatefulSet, separated by spaces. */}}
{{- define "corelane.cluster.components" -}}
cluster{{ if int .Values.cluster.proxyReplicas }} proxies{{ end }}
{{- end }}

{{- define "corelane.cluster.secret" -}}
{{ .Values.cluster.existingSecret | default (include "corelane.cluster.name" .) }}
{{- end }}

{{/* What follows a pod's name in its peer address. */}}
{{- define "corelane.cluster.peerSuffix" -}}
.{{ include "corelane.cluster.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.cluster.domain }}:7900
{{- end }}

{{/* All pods are initial peers, so that any surviving volume prevents a second bootstrap. */}}
{{- define "corelane.cluster.peers" -}}
{{- range $n := until (int .Values.cluster.replicas) -}}
{{ if $n }},{{ end }}{{ include "corelane.cluster.name" $ }}-{{ $n }}{{ include "corelane.cluster.peerSuffix" $ }}
{{- end -}}
{{- end }}
