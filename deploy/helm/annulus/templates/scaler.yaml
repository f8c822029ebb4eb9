{{- if .Values.scaler.enabled }}
{{- $name := include "annulus.name" . }}
{{- $labels := include "annulus.labels" (list . "scaler") }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-scaler
  labels: {{- $labels | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-scaler
  labels: {{- $labels | nindent 4 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets/scale]
    resourceNames: [{{ $name }}]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-scaler
  labels: {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-scaler
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-scaler
    namespace: {{ .Release.Namespace | quote }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-scaler
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: 1
  selector:
    matchLabels: {{- include "annulus.selector" (list . "scaler") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "annulus.selector" (list . "scaler") | nindent 8 }}
    spec:
      {{- include "annulus.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-scaler
      containers:
        - name: scaler
          {{- include "annulus.container" . | nindent 10 }}
          command:
            - annulus
            - scaler
            - --at={{ $name }}:6379
            - --command=sh /etc/annulus/scale.sh {{ $name }}
          env: {{- include "annulus.clientEnv" (list . (.Values.scaler.loginSecret | default .Values.auth.loginSecret)) | nindent 12 }}
          resources: {{- toYaml .Values.scaler.resources | nindent 12 }}
          volumeMounts:
            - name: settings
              mountPath: /etc/annulus
              readOnly: true
            {{- include "annulus.tlsMount" . | nindent 12 }}
      volumes:
        - name: settings
          configMap:
            name: {{ $name }}
        {{- include "annulus.tlsVolume" . | nindent 8 }}
{{- end }}
