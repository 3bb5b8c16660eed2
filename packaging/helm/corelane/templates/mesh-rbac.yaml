{{- if .Values.mesh.enabled }}
{{- $name := printf "%s-mesh" (include "corelane.name" .) }}
{{- $labels := include "corelane.labels" (list $ "mesh") }}
{{ include "corelane.controllerObjects" (list $ $name "mesh") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
rules:
- apiGroups: [""]
  resources: [services, pods]
  verbs: [list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [httproutes, grpcroutes, tcproutes]
  verbs: [list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [httproutes/status, grpcroutes/status, tcproutes/status]
  verbs: [patch]
- apiGroups: [corelane.dev]
  resources: [accesspolicies, authpolicies, ratelimitpolicies, trafficpolicies, proxysettings, httpfilters]
  verbs: [list, watch]
- apiGroups: [corelane.dev]
  resources: [accesspolicies/status, authpolicies/status, ratelimitpolicies/status, trafficpolicies/status]
  verbs: [patch]
{{- if ne (toString .Values.mesh.readSecrets) "false" }}
# For the API keys and users of AuthPolicies. Only their hashes are kept.
- apiGroups: [""]
  resources: [secrets]
  verbs: [list, watch]
{{- end }}
- apiGroups: [authentication.k8s.io]
  resources: [tokenreviews]
  verbs: [create]
- apiGroups: [admissionregistration.k8s.io]
  resources: [mutatingwebhookconfigurations]
  resourceNames: [{{ $name }}]
  verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
rules:
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [{{ $name }}, {{ $name }}-replicas]
  verbs: [get, patch]
{{- with .Values.mesh.issuerSecret }}
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [{{ quote . }}]
  verbs: [get]
{{- end }}
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [{{ $name }}]
  verbs: [get, patch]
{{- end }}
