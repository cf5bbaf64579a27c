{{- $node := .Values.node -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "blockd.name" . }}-mapping
  namespace: {{ .Release.Namespace }}
  labels: {{- include "blockd.labels" . | nindent 4 }}
spec:
  # I/O waits while a node has no mapping pod. The old pod therefore stays until the new one has run for a while, and
  # an image that cannot be pulled or started disturbs no volume.
  updateStrategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  minReadySeconds: 5
  selector:
    matchLabels:
      {{- include "blockd.selector" . | nindent 6 }}
      app.kubernetes.io/component: mapping
  template:
    metadata:
      labels:
        {{- include "blockd.labels" . | nindent 8 }}
        app.kubernetes.io/component: mapping
        {{- with $node.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "blockd.podSpec" (dict "root" . "component" "node") | nindent 6 }}
      {{- if not $node.hostNetwork }}
      # I/O must not depend on the pod network, and older kernels configure NBD only in the host's namespace. The relays
      # of shares listen on the host's loopback interface.
      hostNetwork: true
      {{- end }}
      automountServiceAccountToken: false
      {{- with $node.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      # A deleted pod serves its devices until its replacement runs, for at most this long.
      terminationGracePeriodSeconds: 300
      containers:
        # There is no liveness probe, because process 1 restarts the others, and killing it would pause all volumes.
        # Either container is idle until the other dies. A killed container cannot exit, and so is not restarted, until
        # another has completed its requests to the devices.
        {{- range list "mapping" "mapping-2" }}
        - name: {{ . }}
          {{- include "blockd.image" $ | nindent 10 }}
          command: [/usr/bin/blockd-map]
          args:
            - serve
            - --container
            - --pod-lock=/run/pod/active
            - --socket=/run/blockd-map/{{ base $node.mappingSocket }}
          securityContext:
            privileged: true
          {{- with $node.mappingResources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: pod, mountPath: /run/pod}
            - {name: service, mountPath: /run/blockd-map}
            - {name: mappings, mountPath: /run/blockd/map}
            - {name: udev, mountPath: /run/udev}
            - {name: dev, mountPath: /dev}
            - {name: sys, mountPath: /sys}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
            # The service must see where its devices are mounted.
            - name: kubelet
              mountPath: {{ $node.kubeletDir }}
              mountPropagation: HostToContainer
        {{- end }}
      volumes:
        - name: pod
          emptyDir: {medium: Memory}
        - name: service
          hostPath: {path: {{ dir $node.mappingSocket | quote }}, type: DirectoryOrCreate}
        # Like the devices, their records must outlive the pod and vanish at a reboot.
        - name: mappings
          hostPath: {path: /run/blockd/map, type: DirectoryOrCreate}
        # For the rules that keep the host from activating the LVM volumes and RAID arrays on a guest's disk.
        - name: udev
          hostPath: {path: /run/udev, type: DirectoryOrCreate}
        - name: dev
          hostPath: {path: /dev, type: Directory}
        - name: sys
          hostPath: {path: /sys, type: Directory}
        - name: modules
          hostPath: {path: /lib/modules}
        - name: kubelet
          hostPath: {path: {{ $node.kubeletDir | quote }}, type: Directory}
