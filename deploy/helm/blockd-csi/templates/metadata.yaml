{{- if (.Values.snapshotMetadata).enabled }}
{{- if not (include "blockd.snapshots" .) }}
{{- fail "snapshot metadata needs snapshots: install the VolumeSnapshot CRDs, or set snapshots.enabled=true" }}
{{- end }}
{{- $name := include "blockd.metadataName" . }}
{{- $host := printf "%s.%s.svc" $name .Release.Namespace }}
{{- /* An upgrade keeps the certificate, so that running backups can reconnect. */}}
{{- $tls := (lookup "v1" "Secret" .Release.Namespace $name).data }}
{{- if not $tls }}
{{- $ca := genCA $name 3650 }}
{{- $own := genSignedCert "snapshot-metadata" nil (list $host) 3650 $ca }}
{{- $tls = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $own.Cert) "tls.key" (b64enc $own.Key) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "blockd.labels" . | nindent 4 }}
type: kubernetes.io/tls
data: {{- toYaml $tls | nindent 2 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "blockd.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "blockd.selector" . | nindent 4 }}
    app.kubernetes.io/component: controller
  ports:
    - {name: metadata, port: 443, targetPort: metadata}
---
apiVersion: cbt.storage.k8s.io/v1beta1
kind: SnapshotMetadataService
metadata:
  name: {{ include "blockd.driver" . }}
  labels: {{- include "blockd.labels" . | nindent 4 }}
spec:
  address: {{ $host }}:443
  audience: {{ $host }}
  caCert: {{ get $tls "ca.crt" }}
{{- end }}
