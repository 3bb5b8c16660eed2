{{- if .Values.mesh.enabled }}
{{- $name := printf "%s-mesh" (include "corelane.name" .) }}
{{- $component := list $ "mesh" }}
{{- $mesh := .Values.mesh }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "corelane.labels" $component | nindent 4 }}
spec:
  replicas: {{ $mesh.replicas }}
  strategy:
    rollingUpdate: {maxUnavailable: 0}
  selector:
    matchLabels: {{- include "corelane.selectorLabels" $component | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "corelane.labels" $component | nindent 8 }}
        corelane.dev/inject: "false"
      annotations: {{ toJson $mesh.podAnnotations }}
    spec:
      serviceAccountName: {{ $name }}
      securityContext: {{ toJson .Values.podSecurityContext }}
      {{- include "corelane.scheduling" $component | nindent 6 }}
      containers:
      - {{- include "corelane.controllerContainer" $component | nindent 8 }}
        args:
        - serve
        - --kubernetes
        - --mesh
        - --publish-service={{ .Release.Namespace }}/{{ $name }}
        - --sidecar-image={{ include "corelane.image" . }}
        - {{ printf "--sidecar-resources=%s" (toJson $mesh.sidecarResources) | quote }}
        - --trust-domain={{ $mesh.trustDomain }}
        {{- with $mesh.issuerSecret }}
        - {{ printf "--issuer-secret=%s" . | quote }}
        {{- end }}
        {{- $host := $mesh.listenHost | default "0.0.0.0" }}
        - --health={{ $host }}:9903
        - --replica-listen={{ $host }}:15013
        {{- if ne $host "0.0.0.0" }}
        - --mesh-listen={{ $host }}:15012
        - --webhook-listen={{ $host }}:9443
        {{- end }}
        - --http=off
        - --resp=off
        - --shards=1
        {{- include "corelane.telemetryFlags" (list $ "sidecar-" "--sidecar-access-log") | nindent 8 }}
        {{- if $mesh.protocolFromPortNames }}
        - --protocol-from-port-names
        {{- end }}
        {{- if $mesh.rewriteHTTPProbes }}
        - --rewrite-http-probes
        {{- end }}
        {{- if include "corelane.usesCni" . }}
        - --cni
        {{- end }}
        {{- range $mesh.extraArgs }}
        - {{ quote . }}
        {{- end }}
        ports:
        - {name: health, containerPort: 9903}
        - {name: webhook, containerPort: 9443}
        - {name: sidecars, containerPort: 15012}
        - {name: replicas, containerPort: 15013}
      volumes:
      - {name: data, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "corelane.labels" $component | nindent 4 }}
spec:
  selector: {{- include "corelane.selectorLabels" $component | nindent 4 }}
  ports:
  - {name: webhook, port: 443, targetPort: 9443}
  - {name: sidecars, port: 15012}
---
# The first replica stores the CA here, so it needs no right to create Secrets. The Secret outlives
# the release, since running sidecars trust only this CA.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "corelane.labels" $component | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
---
# The replicas fill in caBundle.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: {{ $name }}
  labels: {{- include "corelane.labels" $component | nindent 4 }}
webhooks:
- name: inject.corelane.dev
  admissionReviewVersions: [v1]
  sideEffects: None
  # A pod without its sidecar would have no AccessPolicies.
  failurePolicy: Fail
  clientConfig:
    service: {namespace: {{ .Release.Namespace }}, name: {{ $name }}, path: /inject}
  namespaceSelector:
    matchLabels: {corelane.dev/inject: "true"}
  objectSelector:
    matchExpressions:
    - {key: corelane.dev/inject, operator: NotIn, values: ["false"]}
  rules:
  - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
{{- end }}
