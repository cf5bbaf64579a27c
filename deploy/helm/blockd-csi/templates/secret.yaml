{{- $name := printf "%s-user" (include "blockd.name" .) }}
{{- if .Values.credential.files -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "blockd.labels" . | nindent 4 }}
data:
  {{- range list "blockctl.toml" "ca-cert.pem" "client-cert.pem" "client-key.pem" }}
  {{ . }}: {{ get $.Values.credential.files . | required (printf "credential.files lacks %s: use the output of `blockctl user create --helm`" .) | b64enc }}
  {{- end }}
{{- else if lookup "v1" "Secret" .Release.Namespace $name }}
{{- if not (lookup "v1" "Secret" .Release.Namespace .Values.credential.existingSecret) }}
{{- fail "this upgrade would delete the driver's credential: pass its values file again, or add --reset-then-reuse-values" }}
{{- end }}
{{- end }}
