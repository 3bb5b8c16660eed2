{{- if .Values.cluster.enabled }}
{{- $cluster := .Values.cluster }}
{{- $spec := $cluster.keyspace.cluster | default dict }}
{{- $needed := max 3 (mul (dig "primaries" 1 $spec) (add1 (dig "replicas" 2 $spec))) }}
{{- if lt (int64 $cluster.replicas) $needed }}
{{- fail (printf "cluster.replicas must be at least %d, for three voters and all copies of cluster.keyspace" $needed) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "corelane.cluster.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "corelane.labels" (list $ "cluster") | nindent 4 }}
spec:
  serviceName: {{ include "corelane.cluster.name" . }}-peers
  replicas: {{ $cluster.replicas }}
  # No pod becomes ready on its own.
  podManagementPolicy: Parallel
  # Time for clients to reconnect before a rolling update stops the next pod.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "corelane.selectorLabels" (list $ "cluster") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "corelane.labels" (list $ "cluster") | nindent 8 }}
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
            - --peer=$(POD_NAME){{ include "corelane.cluster.peerSuffix" . }}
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
            {{- range $cluster.extraArgs }}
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
          # Fails during a resync, so that a rolling update or an eviction waits for it.
          readinessProbe:
            httpGet: {path: /readyz/sync, port: health}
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
                    {{- include "corelane.selectorLabels" (list $ "cluster") | nindent 20 }}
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
