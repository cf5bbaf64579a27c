{{- $component := dict "root" . "component" "controller" }}
{{- $name := printf "%s-controller" (include "blockd.name" .) -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "blockd.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.controller.replicaCount }}
  strategy:
    # On the host's network, a new pod needs the port of the pod that it replaces.
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
  selector:
    matchLabels:
      {{- include "blockd.selector" . | nindent 6 }}
      app.kubernetes.io/component: controller
  template:
    metadata: {{- include "blockd.podMetadata" $component | nindent 6 }}
    spec:
      {{- include "blockd.podSpec" $component | nindent 6 }}
      affinity:
        {{- with .Values.controller.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        # A replica on another node must survive to release the volumes of a dead one.
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "blockd.selector" . | nindent 20 }}
                    app.kubernetes.io/component: controller
        {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: driver
          args:
            - controller
            - --endpoint=unix:///csi/csi.sock
            - --credential=/etc/blockd-csi
            {{- if .Values.failover.enabled }}
            - --failover=/var/run/secrets/kubernetes.io/serviceaccount
            {{- end }}
            - --http=0.0.0.0:{{ .Values.controller.httpPort }}
            - {{ printf "--log=%s" .Values.logLevel | quote }}
          {{- include "blockd.driverContainer" $component | nindent 10 }}
          securityContext: {{- include "blockd.unprivileged" . | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: credential, mountPath: /etc/blockd-csi, readOnly: true}
        {{- $args := list "--extra-create-metadata" }}
        {{- if .Values.storageCapacity }}
        {{- $args = concat $args (list "--enable-capacity" "--capacity-ownerref-level=2") }}
        {{- end }}
        {{- include "blockd.sidecar" (dict "root" . "name" "provisioner" "args" $args) | nindent 8 }}
        {{- include "blockd.sidecar" (dict "root" . "name" "attacher" "args" list) | nindent 8 }}
        {{- /* Volumes grow while in use, so the resizer need not watch all pods. */}}
        {{- $args = list "--handle-volume-inuse-error=false" }}
        {{- include "blockd.sidecar" (dict "root" . "name" "resizer" "args" $args) | nindent 8 }}
        {{- $args = list "--extra-create-metadata" (printf "--feature-gates=CSIVolumeGroupSnapshot=%t" (eq (include "blockd.groupSnapshots" .) "true")) }}
        {{- if include "blockd.snapshots" . }}
        {{- include "blockd.sidecar" (dict "root" . "name" "snapshotter" "args" $args) | nindent 8 }}
        {{- end }}
        {{- if (.Values.snapshotMetadata).enabled }}
        {{- include "blockd.metadataSidecar" . | nindent 8 }}
        {{- end }}
      volumes:
        {{- if (.Values.snapshotMetadata).enabled }}
        - name: metadata-tls
          secret:
            secretName: {{ include "blockd.metadataName" . }}
            defaultMode: 0440
        {{- end }}
        - name: socket
          emptyDir: {}
        - name: credential
          secret:
            secretName: {{ include "blockd.secret" . }}
            defaultMode: 0440
{{- if gt (int .Values.controller.replicaCount) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "blockd.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # Pods that cannot start, for example without their Secret, must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "blockd.selector" . | nindent 6 }}
      app.kubernetes.io/component: controller
{{- end }}
