{{- $classes := .Values.storageClasses | default list }}
{{- if (.Values.tiers).enabled }}
{{- $classes = concat $classes .Values.tiers.classes }}
{{- end }}
{{- range $classes }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name | quote }}
  labels: {{- include "blockd.labels" $ | nindent 4 }}
  {{- if .default }}
  annotations:
    storageclass.kubernetes.io/is-default-class: "true"
  {{- end }}
provisioner: {{ include "blockd.driver" $ }}
reclaimPolicy: {{ .reclaimPolicy | default "Delete" }}
volumeBindingMode: {{ .volumeBindingMode | default "WaitForFirstConsumer" }}
allowVolumeExpansion: {{ dig "allowVolumeExpansion" true . }}
{{- with .mountOptions }}
mountOptions: {{- toYaml . | nindent 2 }}
{{- end }}
parameters:
  csi.storage.k8s.io/fstype: {{ .fsType | default "ext4" }}
  {{- range $key, $value := .parameters }}
  {{ $key }}: {{ toString $value | quote }}
  {{- end }}
{{- end }}

{{- range .Values.volumeAttributesClasses }}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata:
  name: {{ .name | quote }}
  labels: {{- include "blockd.labels" $ | nindent 4 }}
driverName: {{ include "blockd.driver" $ }}
parameters:
  {{- range $key, $value := .parameters }}
  {{- /* Helm reads numbers as floats, and would print a million as 1e+06. */}}
  {{ $key }}: {{ kindIs "string" $value | ternary $value (int64 $value) | quote }}
  {{- end }}
{{- end }}

{{- if include "blockd.snapshots" . }}
{{- range .Values.snapshots.classes }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .name | quote }}
  labels: {{- include "blockd.labels" $ | nindent 4 }}
  {{- if .default }}
  annotations:
    snapshot.storage.kubernetes.io/is-default-class: "true"
  {{- end }}
driver: {{ include "blockd.driver" $ }}
deletionPolicy: {{ .deletionPolicy | default "Delete" }}
{{- end }}
{{- end }}

{{- if include "blockd.groupSnapshots" . }}
{{- range .Values.groupSnapshots.classes }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1beta2
kind: VolumeGroupSnapshotClass
metadata:
  name: {{ .name | quote }}
  labels: {{- include "blockd.labels" $ | nindent 4 }}
  {{- if .default }}
  annotations:
    groupsnapshot.storage.kubernetes.io/is-default-class: "true"
  {{- end }}
driver: {{ include "blockd.driver" $ }}
deletionPolicy: {{ .deletionPolicy | default "Delete" }}
{{- end }}
{{- end }}
