{{- define "annulus.backupPod" -}}
{{- $backup := .Values.backup -}}
{{- $name := include "annulus.name" . -}}
metadata:
  labels: {{- include "annulus.selector" (list . "backup") | nindent 4 }}
spec:
  {{- include "annulus.pod" . | nindent 2 }}
  restartPolicy: {{ if $backup.follow }}Always{{ else }}Never{{ end }}
  automountServiceAccountToken: false
  {{- with $backup.serviceAccountName }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  containers:
    - name: backup
      {{- include "annulus.container" . | nindent 6 }}
      command:
        - annulus
        - backup
        - --at={{ $name }}:6379
        - {{ printf "--to=%s" ($backup.s3.url | default (printf "/backup/%s" $name)) | quote }}
        {{- if $backup.follow }}
        - --follow
        - {{ printf "--keep-for=%s" ($backup.keepFor | default "7d") | quote }}
        {{- with $backup.interval }}
        - {{ printf "--interval=%s" . | quote }}
        {{- end }}
        {{- else if $backup.keep }}
        - --keep={{ int $backup.keep }}
        {{- end }}
      env: {{- include "annulus.clientEnv" (list . (.Values.backup.loginSecret | default .Values.auth.loginSecret)) | nindent 8 }}
      {{- with $backup.s3.existingSecret }}
      envFrom:
        - secretRef:
            name: {{ quote . }}
      {{- end }}
      resources: {{- toYaml $backup.resources | nindent 8 }}
      volumeMounts:
        - name: tmp
          mountPath: /tmp
        {{- if $backup.existingClaim }}
        - name: backup
          mountPath: /backup
        {{- end }}
        {{- include "annulus.tlsMount" . | nindent 8 }}
  volumes:
    - name: tmp
      emptyDir: {}
    {{- with $backup.existingClaim }}
    - name: backup
      persistentVolumeClaim:
        claimName: {{ quote . }}
    {{- end }}
    {{- include "annulus.tlsVolume" . | nindent 4 }}
{{- end }}
{{- $backup := .Values.backup }}
{{- if $backup.enabled }}
{{- if eq (empty $backup.existingClaim) (empty $backup.s3.url) }}
{{- fail "backup.enabled needs either backup.existingClaim or backup.s3.url" }}
{{- end }}
{{- if $backup.follow }}
apiVersion: apps/v1
kind: Deployment
{{- else }}
apiVersion: batch/v1
kind: CronJob
{{- end }}
metadata:
  name: {{ include "annulus.name" . }}-backup
  labels: {{- include "annulus.labels" (list . "backup") | nindent 4 }}
spec:
  {{- if $backup.follow }}
  replicas: 1
  # Only one process can store the next step.
  strategy:
    type: Recreate
  selector:
    matchLabels: {{- include "annulus.selector" (list . "backup") | nindent 6 }}
  template: {{- include "annulus.backupPod" . | nindent 4 }}
  {{- else }}
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: {{ int $backup.activeDeadlineSeconds | default (include "annulus.backupDeadline" .) }}
      template: {{- include "annulus.backupPod" . | nindent 8 }}
  {{- end }}
{{- end }}
