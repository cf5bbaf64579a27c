apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ include "blockd.driver" . }}
  labels: {{- include "blockd.labels" . | nindent 4 }}
spec:
  # Detaching is what fences a dead node.
  attachRequired: true
  podInfoOnMount: false
  # The default policy would skip volumes whose class names no file system.
  fsGroupPolicy: File
  storageCapacity: {{ .Values.storageCapacity }}
  volumeLifecycleModes: [Persistent]
