{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "annulus.name" . }}
  labels: {{- include "annulus.labels" (list . "node") | nindent 4 }}
spec:
  maxUnavailable: {{ .Values.podDisruptionBudget.maxUnavailable | int }}
  selector:
    matchLabels: {{- include "annulus.selector" (list . "node") | nindent 6 }}
{{- end }}
