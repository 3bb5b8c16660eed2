{{- if .Values.cluster.enabled }}
{{- $cluster := .Values.cluster }}
{{- $spec := $cluster.keyspace.cluster | default dict }}
{{- $needed := max 3 (mul (dig "primaries" 1 $spec) (add1 (dig "replicas" 2 $spec))) }}
{{- if lt (int64 $cluster.replicas) $needed }}
{{- fail (printf "cluster.replicas must be at least %d, for three voters and all copies of cluster.keyspace" $needed) }}
{{- end }}
{{- range $component := include "corelane.cluster.components" . | splitList " " }}
{{- $proxyOnly := eq $component "proxies" }}
{{- $name := include (ternary "corelane.cluster.proxiesName" "corelane.cluster.name" $proxyOnly) $ }}
{{- with $ }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "corelane.labels" (list $ $component) | nindent 4 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ ternary $cluster.proxyReplicas $cluster.replicas $proxyOnly }}
  # No pod becomes ready on its own.
  podManagementPolicy: Parallel
  # Time for clients to reconnect before a rolling update stops the next pod.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "corelane.selectorLabels" (list $ $component) | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "corelane.labels" (list $ $component) | nindent 8 }}
        corelane.dev/inject: "false"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Open requests and running jobs have 30 s to finish.
      terminationGracePeriodSeconds: 45
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      containers:
        - name: corelane
          image: {{ include "corelane.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [corelane]
          args:
            - serve
            - --data-dir=/data
            {{- if $proxyOnly }}
            - --proxy-only
            - --peer=$(POD_NAME).{{ $name }}-peers.{{ .Release.Namespace }}.svc.{{ $cluster.domain }}:7900
            {{- else }}
            - --peer=$(POD_NAME){{ include "corelane.cluster.peerSuffix" . }}
            {{- end }}
            - --initial-peers={{ include "corelane.cluster.peers" . }}
            - --cluster-secret-file=/etc/corelane/secret/cluster-secret
            - --initial-config=/etc/corelane/config/keyspace.yaml
            - --requirepass-file=/etc/corelane/secret/password
            - --resp=0.0.0.0:6379
            - --cluster=off
            {{- if $cluster.zoneLabel }}
            - --zone=$(ZONE)
            {{- end }}
            - --http=0.0.0.0:8080
            - --rls=0.0.0.0:8081
            - --health=0.0.0.0:9903
            - --shards={{ $cluster.shards }}
            - --maxmemory={{ if kindIs "string" $cluster.maxmemory }}{{ $cluster.maxmemory }}{{ else }}{{ int64 $cluster.maxmemory }}{{ end }}
            {{- range ternary ($cluster.proxyExtraArgs | default list) ($cluster.extraArgs | default list) $proxyOnly }}
            - {{ . | quote }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            {{- with $cluster.zoneLabel }}
            - name: ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['{{ . }}']
            {{- end }}
          ports:
            - {name: redis, containerPort: 6379}
            - {name: http, containerPort: 8080}
            - {name: rls, containerPort: 8081}
            - {name: peer, containerPort: 7900}
            - {name: health, containerPort: 9903}
          # The port responds while keys are loaded and while the node waits for its peers.
          livenessProbe:
            httpGet: {path: /healthz, port: health}
            timeoutSeconds: 5
            failureThreshold: 6
          {{- if not $proxyOnly }}
          # Fails during a resync, so that a rolling update or an eviction waits for it.
          readinessProbe:
            httpGet: {path: /readyz/sync, port: health}
          {{- else }}
          # Does not depend on the cache.
          readinessProbe:
            httpGet: {path: /readyz, port: health}
          {{- end }}
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            {{- toYaml $cluster.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /etc/corelane/secret, readOnly: true}
            - {name: config, mountPath: /etc/corelane/config, readOnly: true}
      volumes:
        - name: secret
          secret:
            secretName: {{ include "corelane.cluster.secret" . }}
        - name: config
          configMap:
            name: {{ include "corelane.cluster.name" . }}
      {{- with $cluster.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $cluster.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- with $cluster.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "corelane.selectorLabels" (list $ $component) | nindent 20 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $cluster.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ $cluster.storage.size }}
{{- end }}
{{- end }}
{{- end }}
