{{- if .Values.gateway.enabled }}
{{- $name := include "corelane.name" . }}
{{- $labels := include "corelane.labels" (list $ "gateway") }}
{{ include "corelane.controllerObjects" (list $ $name "gateway") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
rules:
- apiGroups: [""]
  resources: [namespaces, services, secrets, configmaps]
  verbs: [list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [gatewayclasses, gateways, httproutes, grpcroutes, tcproutes, tlsroutes, referencegrants,
    backendtlspolicies]
  verbs: [list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [gatewayclasses/status, gateways/status, httproutes/status, grpcroutes/status, tcproutes/status,
    tlsroutes/status, backendtlspolicies/status]
  verbs: [patch]
- apiGroups: [corelane.dev]
  resources: [accesspolicies, authpolicies, ratelimitpolicies, trafficpolicies, proxysettings, httpfilters]
  verbs: [list, watch]
- apiGroups: [corelane.dev]
  resources: [accesspolicies/status, authpolicies/status, ratelimitpolicies/status, trafficpolicies/status, proxysettings/status]
  verbs: [patch]
{{- if include "corelane.servesIngresses" . }}
- apiGroups: [networking.k8s.io]
  resources: [ingresses]
  verbs: [list, watch]
- apiGroups: [networking.k8s.io]
  resources: [ingresses/status]
  verbs: [patch]
- apiGroups: [""]
  resources: [events]
  verbs: [create]
{{- end }}
{{- if include "corelane.gatewayJoinsMesh" . }}
# The caBundle identifies the control plane of the mesh.
- apiGroups: [admissionregistration.k8s.io]
  resources: [mutatingwebhookconfigurations]
  resourceNames: [{{ $name }}-mesh]
  verbs: [get]
{{- end }}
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
  resourceNames: [{{ $name }}-replicas]
  verbs: [get, patch]
# Kubernetes cannot restrict `create` to a name.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [{{ $name }}]
  verbs: [get, patch]
{{- end }}
