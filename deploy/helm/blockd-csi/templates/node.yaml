{{- $component := dict "root" . "component" "node" }}
{{- $node := .Values.node }}
{{- $pluginDir := printf "%s/plugins/%s" $node.kubeletDir (include "blockd.driver" .) -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "blockd.name" . }}-node
  namespace: {{ .Release.Namespace }}
  labels: {{- include "blockd.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "blockd.selector" . | nindent 6 }}
      app.kubernetes.io/component: node
  template:
    metadata: {{- include "blockd.podMetadata" $component | nindent 6 }}
    spec:
      {{- include "blockd.podSpec" $component | nindent 6 }}
      # Neither container calls the Kubernetes API.
      automountServiceAccountToken: false
      {{- with $node.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: driver
          args:
            - node
            - --endpoint=unix:///csi/csi.sock
            - --credential=/etc/blockd-csi
            - --node-id=$(NODE_NAME)
            - --mapping-socket=/run/blockd-map/{{ base $node.mappingSocket }}
            {{- with $node.maxVolumes }}
            - --max-volumes={{ int . }}
            {{- end }}
            - --http=0.0.0.0:{{ $node.httpPort }}
            - {{ printf "--log=%s" .Values.logLevel | quote }}
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          {{- include "blockd.driverContainer" $component | nindent 10 }}
          securityContext:
            # Kubernetes allows bidirectional mount propagation only in privileged containers.
            privileged: true
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: credential, mountPath: /etc/blockd-csi, readOnly: true}
            - {name: mapping-service, mountPath: /run/blockd-map}
            - {name: dev, mountPath: /dev}
            # The kubelet passes the host's paths, so they must be the same in the container.
            - name: kubelet
              mountPath: {{ $node.kubeletDir }}
              mountPropagation: Bidirectional
        - name: registrar
          image: {{ .Values.sidecars.registrar.image | quote }}
          imagePullPolicy: {{ .Values.sidecars.pullPolicy }}
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ $pluginDir }}/csi.sock
            - --timeout=30s
            - --v={{ .Values.sidecars.verbosity }}
            {{- range .Values.sidecars.registrar.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          securityContext:
            # Root owns the kubelet's directories. With SELinux, other containers may not use a privileged one's socket.
            runAsUser: 0
            seLinuxOptions: {type: spc_t}
            {{- include "blockd.unprivileged" . | nindent 12 }}
          resources: {{- toYaml .Values.sidecars.resources | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - name: socket
          hostPath: {path: {{ $pluginDir | quote }}, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: {{ printf "%s/plugins_registry" $node.kubeletDir | quote }}, type: Directory}
        - name: kubelet
          hostPath: {path: {{ $node.kubeletDir | quote }}, type: Directory}
        # The directory is mounted because the socket is replaced when the service restarts.
        - name: mapping-service
          hostPath: {path: {{ dir $node.mappingSocket | quote }}, type: DirectoryOrCreate}
        # A container's own /dev lacks the devices that appear after it has started.
        - name: dev
          hostPath: {path: /dev, type: Directory}
        - name: credential
          secret:
            secretName: {{ include "blockd.secret" . }}
            defaultMode: 0400
