apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "annulus.name" . }}
  labels: {{- include "annulus.labels" (list . "node") | nindent 4 }}
data:
  # Not in the pod template, where a change would restart all nodes.
  bootstrap-nodes: {{ .Values.replicaCount | int | quote }}
  {{- if .Values.scaler.enabled }}
  scale.sh: | {{- .Files.Get "files/scale.sh" | trim | nindent 4 }}
  {{- end }}
