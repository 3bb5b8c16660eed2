{{- if .Values.gateway.enabled }}
{{- $name := include "corelane.name" . }}
{{- $component := list $ "gateway" }}
{{- $gateway := .Values.gateway }}
{{- $joinsMesh := include "corelane.gatewayJoinsMesh" . }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "corelane.labels" $component | nindent 4 }}
spec:
  replicas: {{ $gateway.replicas }}
  strategy:
    rollingUpdate: {maxUnavailable: 0}
  selector:
    matchLabels: {{- include "corelane.selectorLabels" $component | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "corelane.labels" $component | nindent 8 }}
        corelane.dev/inject: "false"
      annotations: {{ toJson $gateway.podAnnotations }}
    spec:
      serviceAccountName: {{ $name }}
      # The sysctl lets a user other than root listen on the ports 80 and 443.
      {{- $lowPorts := dict "sysctls" (list (dict "name" "net.ipv4.ip_unprivileged_port_start" "value" "0")) }}
      securityContext: {{ merge (deepCopy .Values.podSecurityContext) $lowPorts | toJson }}
      terminationGracePeriodSeconds: 45
      {{- include "corelane.scheduling" $component | nindent 6 }}
      containers:
      - {{- include "corelane.controllerContainer" $component | nindent 8 }}
        {{- if $joinsMesh }}
        - {name: mesh-token, mountPath: /var/run/secrets/corelane.dev, readOnly: true}
        {{- end }}
        args:
        - serve
        - --kubernetes
        - --publish-service={{ .Release.Namespace }}/{{ $name }}
        - --http={{ $gateway.listen }}
        - --health={{ regexReplaceAll ":[0-9]+$" $gateway.listen "" }}:9903
        - --replica-listen={{ regexReplaceAll ":[0-9]+$" $gateway.listen "" }}:15013
        - --resp=off
        - --shards={{ $gateway.shards }}
        {{- include "corelane.telemetryFlags" (list $ "" "--access-log=-") | nindent 8 }}
        {{- if include "corelane.servesIngresses" . }}
        {{- range prepend (dig "ingress" "extraClasses" list $gateway) $name }}
        - --ingress-class={{ . }}
        {{- end }}
        {{- if dig "ingress" "nginxHeaders" false $gateway }}
        - --ingress-nginx-headers
        {{- end }}
        {{- if dig "ingress" "strictSnippets" false $gateway }}
        - --ingress-strict-snippets
        {{- end }}
        {{- if dig "ingress" "rateLimits" false $gateway }}
        - --ingress-rate-limits
        {{- end }}
        {{- end }}
        {{- if $joinsMesh }}
        - --join-mesh={{ $name }}-mesh.{{ .Release.Namespace }}.svc:15012
        - --mesh-token=/var/run/secrets/corelane.dev/token
        {{- end }}
        {{- if $gateway.http3 }}
        - --http3
        {{- end }}
        {{- range $gateway.only }}
        - --gateway={{ . }}
        {{- end }}
        {{- range $gateway.extraArgs }}
        - {{ quote . }}
        {{- end }}
        ports:
        - {name: health, containerPort: 9903}
        - {name: replicas, containerPort: 15013}
        {{- range $gateway.service.ports }}
        - {containerPort: {{ .port }}}
        {{- end }}
      volumes:
      - {name: data, emptyDir: {}}
      {{- if $joinsMesh }}
      - name: mesh-token
        projected:
          sources:
          - serviceAccountToken: {audience: corelane.dev/mesh, expirationSeconds: 43200, path: token}
      {{- end }}
{{- /*
Helm 3 and `kubectl apply` merge the ports of a Service by their number alone. Adding 443/UDP to a live
Service would replace its 443/TCP, and removing it would remove both. So a live Service keeps its layout.
*/}}
{{- $layout := dig "http3" "" $gateway.service }}
{{- if not (has $layout (list "" "Shared" "Separate")) }}
{{- fail "gateway.service.http3 must be Shared, Separate or empty" }}
{{- end }}
{{- $live := lookup "v1" "Service" .Release.Namespace $name }}
{{- $liveUdp := list }}
{{- range dig "spec" "ports" list $live }}
{{- if eq .protocol "UDP" }}
{{- $liveUdp = append $liveUdp (int .port) }}
{{- end }}
{{- end }}
{{- if and $gateway.http3 (not $layout) (not $live) }}
{{- /* Even the list is empty for `helm template`, which cannot know whether the Service exists. */}}
{{- if empty (lookup "v1" "Service" .Release.Namespace "") }}
{{- fail "gateway.http3 needs gateway.service.http3 without access to the cluster: Shared if the gateway's Service is new or has its UDP port already, and otherwise Separate" }}
{{- end }}
{{- $layout = "Shared" }}
{{- end }}
{{- $ports := $gateway.service.ports }}
{{- $separatePorts := list }}
{{- range $gateway.service.ports }}
{{- if hasPrefix "https" (default "" .name) }}
{{- $udp := merge (dict "name" (printf "%s-udp" .name) "protocol" "UDP") . }}
{{- if or (has (int .port) $liveUdp) (and $gateway.http3 (eq $layout "Shared")) }}
{{- $ports = append $ports $udp }}
{{- else if $gateway.http3 }}
{{- $separatePorts = append $separatePorts (omit $udp "nodePort") }}
{{- end }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "corelane.labels" $component | nindent 4 }}
  annotations: {{ toJson $gateway.service.annotations }}
spec:
  type: {{ $gateway.service.type }}
  {{- if ne $gateway.service.type "ClusterIP" }}
  externalTrafficPolicy: {{ $gateway.service.externalTrafficPolicy }}
  {{- end }}
  selector: {{- include "corelane.selectorLabels" $component | nindent 4 }}
  ports: {{ toJson $ports }}
{{- if $separatePorts }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-udp
  namespace: {{ .Release.Namespace }}
  labels: {{- include "corelane.labels" $component | nindent 4 }}
  annotations: {{ dig "udpAnnotations" dict $gateway.service | toJson }}
spec:
  type: {{ $gateway.service.type }}
  {{- if ne $gateway.service.type "ClusterIP" }}
  externalTrafficPolicy: {{ $gateway.service.externalTrafficPolicy }}
  {{- end }}
  selector: {{- include "corelane.selectorLabels" $component | nindent 4 }}
  ports: {{ toJson $separatePorts }}
{{- end }}
{{- if include "corelane.servesIngresses" . }}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: {{ $name }}
  labels: {{- include "corelane.labels" $component | nindent 4 }}
  annotations:
    ingressclass.kubernetes.io/is-default-class: {{ dig "ingress" "default" false $gateway | quote }}
spec:
  controller: corelane.dev/gateway
{{- end }}
{{- /* `helm template` knows no API of the cluster, not even that of Deployments. */}}
{{- $apis := .Capabilities.APIVersions }}
{{- $hasGatewayApi := or ($apis.Has "gateway.networking.k8s.io/v1") (not ($apis.Has "apps/v1/Deployment")) }}
{{- if and $gateway.createClass $hasGatewayApi }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata:
  name: {{ $name }}
  labels: {{- include "corelane.labels" $component | nindent 4 }}
spec:
  controllerName: corelane.dev/gateway
{{- end }}
{{- end }}
