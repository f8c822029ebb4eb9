# For clients. It routes only to ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "annulus.name" . }}
  labels: {{- include "annulus.labels" (list . "node") | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "annulus.selector" (list . "node") | nindent 4 }}
  ports:
    - name: clients
      port: 6379
---
# Nodes find each other through this name before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "annulus.name" . }}-nodes
  labels: {{- include "annulus.labels" (list . "node") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "annulus.selector" (list . "node") | nindent 4 }}
  ports:
    - name: clients
      port: 6379
    - name: http
      port: 8379
    - name: peers
      port: 16379
