{{- if include "corelane.usesCni" . }}
{{- $component := list $ "cni" }}
{{- $cni := .Values.mesh.cni }}
{{- $hasAppArmorField := semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "corelane.name" . }}-cni
  namespace: {{ .Release.Namespace }}
  labels: {{- include "corelane.labels" $component | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "corelane.selectorLabels" $component | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "corelane.labels" $component | nindent 8 }}
        corelane.dev/inject: "false"
      {{- if not $hasAppArmorField }}
      annotations:
        container.apparmor.security.beta.kubernetes.io/corelane: unconfined
      {{- end }}
    spec:
      automountServiceAccountToken: false
      # No pod of the mesh starts on a node without this one.
      priorityClassName: {{ dig "priorityClassName" "system-node-critical" .Values.mesh.cni | quote }}
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      containers:
      - name: corelane
        image: {{ include "corelane.image" . | quote }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [corelane]
        args: [cni, --namespaces=/host/netns]
        workingDir: /
        resources: {{ toJson ($cni.resources | default dict) }}
        securityContext:
          runAsUser: 0
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          # SYS_ADMIN enters the network namespace of a pod, and NET_ADMIN installs its rules.
          capabilities: {drop: [ALL], add: [SYS_ADMIN, NET_ADMIN]}
          seLinuxOptions: {type: spc_t}
          {{- if $hasAppArmorField }}
          appArmorProfile: {type: Unconfined}
          {{- end }}
        volumeMounts:
        - {name: namespaces, mountPath: /host/netns, mountPropagation: HostToContainer, readOnly: true}
      volumes:
      - name: namespaces
        hostPath: {path: {{ $cni.namespacesDir | default "/var/run/netns" | quote }}, type: DirectoryOrCreate}
{{- end }}
