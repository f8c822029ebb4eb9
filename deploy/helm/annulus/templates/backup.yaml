{{- $backup := .Values.backup }}
{{- if $backup.enabled }}
{{- if eq (empty $backup.existingClaim) (empty $backup.s3.url) }}
{{- fail "backup.enabled needs either backup.existingClaim or backup.s3.url" }}
{{- end }}
{{- $name := include "annulus.name" . }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels: {{- include "annulus.labels" (list . "backup") | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: {{ int $backup.activeDeadlineSeconds | default (include "annulus.backupDeadline" .) }}
      template:
        metadata:
          labels: {{- include "annulus.selector" (list . "backup") | nindent 12 }}
        spec:
          {{- include "annulus.pod" . | nindent 10 }}
          restartPolicy: Never
          automountServiceAccountToken: false
          {{- with $backup.serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          containers:
            - name: backup
              {{- include "annulus.container" . | nindent 14 }}
              command:
                - annulus
                - backup
                - --at={{ $name }}:6379
                - {{ printf "--to=%s" ($backup.s3.url | default (printf "/backup/%s" $name)) | quote }}
                {{- if $backup.keep }}
                - --keep={{ int $backup.keep }}
                {{- end }}
              env: {{- include "annulus.clientEnv" (list . (.Values.backup.loginSecret | default .Values.auth.loginSecret)) | nindent 16 }}
              {{- with $backup.s3.existingSecret }}
              envFrom:
                - secretRef:
                    name: {{ quote . }}
              {{- end }}
              resources: {{- toYaml $backup.resources | nindent 16 }}
              volumeMounts:
                - name: tmp
                  mountPath: /tmp
                {{- if $backup.existingClaim }}
                - name: backup
                  mountPath: /backup
                {{- end }}
                {{- include "annulus.tlsMount" . | nindent 16 }}
          volumes:
            - name: tmp
              emptyDir: {}
            {{- with $backup.existingClaim }}
            - name: backup
              persistentVolumeClaim:
                claimName: {{ quote . }}
            {{- end }}
            {{- include "annulus.tlsVolume" . | nindent 12 }}
{{- end }}
