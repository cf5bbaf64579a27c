{{- $monitor := .Values.metrics.serviceMonitor }}
{{- if or .Values.metrics.service.enabled $monitor.enabled -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "blockd.name" . }}-metrics
  namespace: {{ .Release.Namespace }}
  labels: {{- include "blockd.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # The metrics of a pod that is not ready are the interesting ones.
  publishNotReadyAddresses: true
  selector: {{- include "blockd.selector" . | nindent 4 }}
  ports:
    - {name: http, port: {{ .Values.controller.httpPort }}, targetPort: http}
{{- end }}
{{- if $monitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "blockd.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "blockd.labels" . | nindent 4 }}
    {{- with $monitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels: {{- include "blockd.selector" . | nindent 6 }}
  podTargetLabels: [app.kubernetes.io/component]
  endpoints:
    - {port: http, path: /metrics, interval: {{ $monitor.interval }}}
{{- end }}
