{{- define "blockd.driver" -}}
csi.blockd.io
{{- end }}

{{/* The prefix of object names. It leaves space for the longest suffix, "-controller". */}}
{{- define "blockd.name" -}}
{{ contains "blockd" .Release.Name | ternary .Release.Name (printf "%s-blockd-csi" .Release.Name) | trunc 52 | trimSuffix "-" }}
{{- end }}

{{/* The name of the Secret with the credential. */}}
{{- define "blockd.secret" -}}
{{ empty .Values.credential.files | ternary .Values.credential.existingSecret (printf "%s-user" (include "blockd.name" .)) }}
{{- end }}

{{- define "blockd.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{- define "blockd.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "blockd.labels" -}}
{{ include "blockd.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* Expands to "true" if snapshots are enabled, and otherwise to nothing. */}}
{{- define "blockd.snapshots" -}}
{{- $setting := toString .Values.snapshots.enabled }}
{{- $served := .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
{{- if or (eq $setting "true") (and (eq $setting "auto") $served) }}true{{ end }}
{{- end }}

{{/* Likewise for group snapshots. The snapshotter waits forever if it is told to use an API that is not served. */}}
{{- define "blockd.groupSnapshots" -}}
{{- $setting := toString .Values.groupSnapshots.enabled }}
{{- $served := .Capabilities.APIVersions.Has "groupsnapshot.storage.k8s.io/v1beta2" }}
{{- if include "blockd.snapshots" . }}
{{- if or (eq $setting "true") (and (eq $setting "auto") $served) }}true{{ end }}
{{- else if eq $setting "true" }}
{{- fail "group snapshots need snapshots: install the VolumeSnapshot CRDs, or set snapshots.enabled=true" }}
{{- end }}
{{- end }}

{{/* The metadata of a pod template. Takes the root context and the component's name. */}}
{{- define "blockd.podMetadata" -}}
{{- $values := get .root.Values .component -}}
labels:
  {{- include "blockd.labels" .root | nindent 2 }}
  app.kubernetes.io/component: {{ .component }}
  {{- with $values.podLabels }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
annotations:
  kubectl.kubernetes.io/default-container: driver
  {{- with $values.podAnnotations }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* The fields of a pod's spec that both components have. Takes the same arguments. */}}
{{- define "blockd.podSpec" -}}
{{- $values := get .root.Values .component -}}
serviceAccountName: {{ include "blockd.name" .root }}-{{ .component }}
{{- with $values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- if $values.hostNetwork }}
hostNetwork: true
{{- end }}
{{- with .root.Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The fields of the driver's container that both components have. Takes the same arguments. */}}
{{- define "blockd.driverContainer" -}}
{{- $values := get .root.Values .component -}}
{{ include "blockd.image" .root }}
ports:
  - name: http
    containerPort: {{ $values.httpPort }}
readinessProbe:
  httpGet: {path: /healthz, port: http}
  periodSeconds: 10
  timeoutSeconds: 5
# /healthz fails for a bad credential or a missing mapping service, and a restart cures neither.
livenessProbe:
  httpGet: {path: /metrics, port: http}
  periodSeconds: 20
  timeoutSeconds: 10
  failureThreshold: 5
resources: {{- toYaml $values.resources | nindent 2 }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- define "blockd.unprivileged" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end }}

{{/* A sidecar of the controller. Takes the root context, the sidecar's name and its own arguments. */}}
{{- define "blockd.sidecar" -}}
{{- $sidecars := .root.Values.sidecars -}}
{{- $sidecar := get $sidecars .name -}}
- name: {{ .name }}
  image: {{ $sidecar.image | quote }}
  imagePullPolicy: {{ $sidecars.pullPolicy }}
  args:
    - --csi-address=/csi/csi.sock
    - --leader-election
    - --leader-election-namespace=$(NAMESPACE)
    # Long enough for the election of a metad leader.
    - --timeout=60s
    # The default of five minutes would keep pods waiting long after an outage has ended.
    - --retry-interval-max=30s
    # The default of five requests per second slows down the creation of many volumes.
    - --kube-api-qps=50
    - --kube-api-burst=100
    - --v={{ $sidecars.verbosity }}
    {{- range concat .args ($sidecar.extraArgs | default list) }}
    - {{ . | quote }}
    {{- end }}
  env:
    - name: NAMESPACE
      valueFrom:
        fieldRef: {fieldPath: metadata.namespace}
    - name: POD_NAME
      valueFrom:
        fieldRef: {fieldPath: metadata.name}
  securityContext: {{- include "blockd.unprivileged" . | nindent 4 }}
  resources: {{- toYaml $sidecars.resources | nindent 4 }}
  terminationMessagePolicy: FallbackToLogsOnError
  volumeMounts:
    - {name: socket, mountPath: /csi}
{{- end }}
