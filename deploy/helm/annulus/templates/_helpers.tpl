{{/* The prefix of all names. The longest suffix, -backup, must fit into a CronJob's 52 characters. */}}
{{- define "annulus.name" -}}
{{- ternary .Release.Name (printf "%s-annulus" .Release.Name) (contains "annulus" .Release.Name) | replace "." "-" | trunc 45 | trimSuffix "-" -}}
{{- end }}

{{- define "annulus.secretName" -}}
{{- .Values.auth.existingSecret | default (include "annulus.name" .) -}}
{{- end }}

{{/* Takes the root context and a component: node, backup or scaler. */}}
{{- define "annulus.selector" -}}
app.kubernetes.io/name: annulus
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "annulus.labels" -}}
{{ include "annulus.selector" . }}
{{- with first . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}
{{- end }}

{{- define "annulus.serverName" -}}
{{- .Values.tls.serverName | default (printf "%s.%s.svc" (include "annulus.name" .) .Release.Namespace) -}}
{{- end }}

{{/* Not empty once the nodes accept only TLS. Until then, some may not have it yet. */}}
{{- define "annulus.tlsOnly" -}}
{{- if and .Values.tls.enabled (not .Values.tls.acceptPlain) }}true{{ end -}}
{{- end }}

{{/* The nodes' flags. From a shared file, a pod that is not updated yet would read new settings when it restarts. */}}
{{- define "annulus.settings" -}}
{{- $own := dict "cluster-secret-file" "/etc/annulus-auth/cluster-secret" "cluster-secret-previous-file" "/etc/annulus-auth/cluster-secret-previous" }}
{{- if .Values.tls.enabled }}
{{- $mode := ternary "optional" "yes" .Values.tls.acceptPlain }}
{{- $own = merge $own
  (dict "tls-port" 6379 "tls-cluster" $mode "tls-http" $mode "tls-cluster-name" (include "annulus.serverName" .))
  (dict "plain-clients" (ternary "yes" "no" .Values.tls.acceptPlain) "tls-auth-clients" (ternary "yes" "no" .Values.tls.authClients))
  (dict "tls-cert-file" "/etc/annulus-tls/tls.crt" "tls-key-file" "/etc/annulus-tls/tls.key" "tls-ca-cert-file" "/etc/annulus-tls/ca.crt") }}
{{- end }}
{{- if .Values.scaler.enabled }}
{{- if gt (int .Values.scaler.minNodes) (int .Values.scaler.maxNodes) }}
{{- fail "scaler.minNodes is greater than scaler.maxNodes" }}
{{- end }}
{{- if lt (int .Values.replicaCount) 2 }}
{{- fail "the scaler needs a replicaCount of 2 or more: a first pod that bootstraps alone could start a second cluster after losing its volume" }}
{{- end }}
{{- $own = merge $own (dict "autoscale" "on" "autoscale-victim" "highest" "autoscale-min" .Values.scaler.minNodes "autoscale-max" .Values.scaler.maxNodes) }}
{{- end }}
{{- $reserved := list "found" "join" "name" "data" "listen" "peer-listen" "http-listen" "announce-host" "announce-port" "announce-peer-port" }}
{{- range $name, $_ := .Values.settings }}
{{- if has $name (list "requirepass" "requirepass-file" "cluster-secret" "cluster-secret-previous") }}
{{- fail (printf "settings.%s: put secrets into the Secret that auth.existingSecret names" $name) }}
{{- else if or (has $name $reserved) (hasKey $own $name) }}
{{- fail (printf "settings.%s: the chart sets this itself" $name) }}
{{- end }}
{{- end }}
{{- range $name, $value := merge $own .Values.settings }}
{{- /* YAML reads yes, no, on and off as booleans. */}}
{{- $text := ternary $value (toJson $value | replace "true" "yes" | replace "false" "no") (kindIs "string" $value) }}
{{- if and (eq $name "autoscale") (kindIs "bool" $value) }}
{{- $text = ternary "on" "off" $value }}
{{- end }}
- {{ printf "--%s=%s" $name $text | quote }}
{{- end }}
{{- end }}

{{/* Seconds to read one of three copies of full volumes at 4 MB/s, if the data is compressed to half. At least 12 hours. */}}
{{- define "annulus.backupDeadline" -}}
{{- $size := .Values.persistence.size }}
{{- $bytes := regexFind "^[0-9.]+" $size | float64 }}
{{- range until (get (dict "K" 1 "M" 2 "G" 3 "T" 4 "P" 5) (regexFind "[KMGTP]" $size)) }}
{{- $bytes = mulf $bytes (ternary 1024 1000 (hasSuffix "i" $size)) }}
{{- end }}
{{- $nodes := max 3 .Values.replicaCount (ternary .Values.scaler.maxNodes 0 .Values.scaler.enabled) }}
{{- max 43200 (divf (mulf $bytes $nodes 2) 3 4000000) -}}
{{- end }}

{{/* Fields of every pod. */}}
{{- define "annulus.pod" -}}
# A service whose name starts with annulus would inject variables that look like settings.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Fields of every container. */}}
{{- define "annulus.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
{{- end }}

{{/* The password of the default user, for a node and for the command-line tools. */}}
{{- define "annulus.passwordEnv" -}}
- name: ANNULUS_REQUIREPASS
  valueFrom:
    secretKeyRef:
      name: {{ include "annulus.secretName" . | quote }}
      key: requirepass
{{- end }}

{{/* What the command-line tools need to connect. Takes the root context and the name of a login Secret, which may be empty. */}}
{{- define "annulus.clientEnv" -}}
{{- with last . -}}
- name: ANNULUS_CLI_USER
  valueFrom:
    secretKeyRef:
      name: {{ quote . }}
      key: username
- name: ANNULUS_CLI_PASS
  valueFrom:
    secretKeyRef:
      name: {{ quote . }}
      key: password
{{- else }}
{{- include "annulus.passwordEnv" (first .) }}
{{- end }}
{{- if include "annulus.tlsOnly" (first .) }}
- name: ANNULUS_CLI_SNI
  value: {{ include "annulus.serverName" (first .) | quote }}
- name: ANNULUS_CLI_CACERT
  value: /etc/annulus-tls/ca.crt
- name: ANNULUS_CLI_CERT
  value: /etc/annulus-tls/tls.crt
- name: ANNULUS_CLI_KEY
  value: /etc/annulus-tls/tls.key
{{- end }}
{{- end }}

{{- define "annulus.tlsMount" -}}
{{- if .Values.tls.enabled -}}
- name: tls
  mountPath: /etc/annulus-tls
  readOnly: true
{{- end }}
{{- end }}

{{- define "annulus.tlsVolume" -}}
{{- if .Values.tls.enabled -}}
- name: tls
  secret:
    secretName: {{ required "tls.enabled needs tls.existingSecret" .Values.tls.existingSecret | quote }}
    defaultMode: 288  # 0440
{{- end }}
{{- end }}
