{{/* The name of the Service and the Secret of the snapshot metadata sidecar. */}}
{{- define "blockd.metadataName" -}}
{{ include "blockd.name" . }}-metadata
{{- end }}

{{/* This sidecar has no leader election, because every replica can serve. */}}
{{- define "blockd.metadataSidecar" -}}
{{- $sidecars := .Values.sidecars -}}
- name: snapshot-metadata
  image: {{ $sidecars.snapshotMetadata.image | quote }}
  imagePullPolicy: {{ $sidecars.pullPolicy }}
  args:
    - --csi-address=/csi/csi.sock
    - --port={{ .Values.snapshotMetadata.port }}
    - --http-endpoint=:{{ .Values.snapshotMetadata.httpPort }}
    - --tls-cert=/tls/tls.crt
    - --tls-key=/tls/tls.key
    - --v={{ $sidecars.verbosity }}
    {{- range $sidecars.snapshotMetadata.extraArgs }}
    - {{ . | quote }}
    {{- end }}
  ports:
    - {name: metadata, containerPort: {{ .Values.snapshotMetadata.port }}}
  securityContext: {{- include "blockd.unprivileged" . | nindent 4 }}
  resources: {{- toYaml $sidecars.resources | nindent 4 }}
  terminationMessagePolicy: FallbackToLogsOnError
  volumeMounts:
    - {name: socket, mountPath: /csi}
    - {name: metadata-tls, mountPath: /tls, readOnly: true}
{{- end }}
