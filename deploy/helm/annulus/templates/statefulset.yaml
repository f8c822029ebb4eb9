{{- $name := include "annulus.name" . }}
{{- $selector := include "annulus.selector" (list . "node") }}
{{- $scheme := ternary "HTTP" "HTTPS" (empty (include "annulus.tlsOnly" .)) }}
{{- /* With --reuse-values, the values that the previous chart lacked are missing. */}}
{{- $stopWait := ternary 600 .Values.stopWaitSeconds (kindIs "invalid" .Values.stopWaitSeconds) }}
{{- $replicas := .Values.replicaCount }}
{{- if .Values.scaler.enabled }}
{{- /* An upgrade must not remove the nodes that the scaler has added. */}}
{{- $replicas = dig "spec" "replicas" $replicas (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "annulus.labels" (list . "node") | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ int $replicas }}
  # The first node is not ready until the others have joined.
  podManagementPolicy: Parallel
  updateStrategy:
    type: {{ .Values.updateStrategy | default "RollingUpdate" }}
  # Time for hinted handoff before a rolling update restarts the next pod. Older Kubernetes versions ignore it under Parallel.
  minReadySeconds: 15
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (fromYaml $selector) .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "annulus.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      # preStop takes 5 seconds and its wait, and a graceful stop at most 8.
      terminationGracePeriodSeconds: {{ add $stopWait 30 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (fromYaml $selector)) }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: {{- list $term | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- toYaml $term | nindent 16 }}
          {{- end }}
      containers:
        - name: annulus
          {{- include "annulus.container" . | nindent 10 }}
          command:
            - annulus-start
            {{- include "annulus.settings" . | trim | nindent 12 }}
          env:
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            {{- if .Values.zoneFromLabel }}
            # Kubernetes 1.35 and later copy this label from the machine. Without it, the variable is empty.
            - name: POD_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            - name: BOOTSTRAP_HOST
              value: {{ $name }}-0
            - name: BOOTSTRAP_NODES
              valueFrom:
                configMapKeyRef:
                  name: {{ $name }}
                  key: bootstrap-nodes
            - name: CLUSTER_CLIENTS
              # The second name also finds members that are not ready for lack of a quorum.
              value: {{ $name }}:6379 {{ $name }}-nodes:6379
            - name: ANNULUS_JOIN
              value: {{ $name }}-nodes:16379
            {{- include "annulus.clientEnv" (list . .Values.auth.loginSecret) | nindent 12 }}
            {{- if .Values.auth.loginSecret }}
            {{- include "annulus.passwordEnv" . | nindent 12 }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: clients
              containerPort: 6379
            - name: http
              containerPort: 8379
            - name: peers
              containerPort: 16379
          # The first pod may spend some seconds looking for an existing cluster before it listens.
          startupProbe:
            httpGet:
              path: /live
              port: http
              scheme: {{ $scheme }}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          # Not /ready: nodes that wait for each other would be restarted.
          livenessProbe:
            httpGet:
              path: /live
              port: http
              scheme: {{ $scheme }}
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet:
              path: /ready
              port: http
              scheme: {{ $scheme }}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            preStop:
              exec:
                # Under Parallel, a rolling update deletes a pod even while one with a lower number is down.
                command:
                  - sh
                  - -c
                  - | {{- .Files.Get "files/pre-stop.sh" | trim | nindent 20 }}
                  - pre-stop
                  - {{ $name }}-nodes
                  - {{ ternary "/etc/annulus-auth/requirepass" "/etc/annulus-login/password" (empty .Values.auth.loginSecret) }}
                  - {{ int $stopWait | quote }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /data
            - name: auth
              mountPath: /etc/annulus-auth
              readOnly: true
            {{- if .Values.auth.loginSecret }}
            - name: login
              mountPath: /etc/annulus-login
              readOnly: true
            {{- end }}
            {{- include "annulus.tlsMount" . | nindent 12 }}
      volumes:
        - name: auth
          secret:
            secretName: {{ include "annulus.secretName" . | quote }}
            defaultMode: 288  # 0440
        {{- with .Values.auth.loginSecret }}
        - name: login
          secret:
            secretName: {{ quote . }}
            defaultMode: 288  # 0440
        {{- end }}
        {{- include "annulus.tlsVolume" . | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
