# docs/kubernetes.md explains these values.

image:
  # Built from deploy/container/Containerfile and pushed to your registry.
  repository: localhost/annulus
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# The number of nodes, not the replication factor. Decommission nodes before you lower it.
replicaCount: 3

# Settings of every node, as in `annulus config --print`. A change restarts the nodes one at a time.
settings: {}
#  durability: everysec
#  cache-bytes: 512MB

auth:
  # A Secret with the keys requirepass, cluster-secret and, during a rotation, cluster-secret-previous.
  # Empty: the chart generates one and keeps it on uninstall.
  existingSecret: ""
  # A Secret with the keys username and password, for the command-line tools in all pods. Empty: the default user.
  loginSecret: ""

tls:
  enabled: false
  # A Secret with the keys tls.crt, tls.key and ca.crt, as cert-manager writes them.
  existingSecret: ""
  # A DNS name in the certificate. Empty: that of the service, such as annulus.default.svc.
  serverName: ""
  # Also accept connections without TLS, while a running cluster switches.
  acceptPlain: false
  # Whether clients need a certificate from the same authority.
  authClients: false

persistence:
  size: 20Gi
  # Empty: the default storage class.
  storageClass: ""

# A node fits its memtables and cache into the memory limit.
resources:
  requests:
    cpu: 500m
    memory: 1Gi
  limits:
    memory: 1Gi

# preferred: nodes share a machine only if they must. required: never.
antiAffinity: preferred

# Take each node's zone from its pod's label topology.kubernetes.io/zone. In an existing cluster, this moves data.
zoneFromLabel: false

# How long a deleted pod keeps running while a quorum depends on it.
stopWaitSeconds: 600

# OnDelete: an upgrade restarts no pod until you delete it.
updateStrategy: RollingUpdate

podDisruptionBudget:
  enabled: true
  # At replication factor 3, a second missing node breaks the quorum.
  maxUnavailable: 1

service:
  type: ClusterIP
  annotations: {}

# For the nodes' pods only.
podAnnotations: {}
podLabels: {}
priorityClassName: ""
topologySpreadConstraints: []
extraEnv: []

# For all pods.
nodeSelector: {}
tolerations: []
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

backup:
  enabled: false
  # Empty: auth.loginSecret.
  loginSecret: ""
  # Back up continuously, in a Deployment. schedule, keep and activeDeadlineSeconds then have no effect.
  follow: false
  # With follow: how far back a restore can reach.
  keepFor: 7d
  # With follow: the time between steps, such as 1s. Empty: the default of `annulus backup`.
  interval: ""
  schedule: "0 3 * * *"
  # The number of backups to keep. 0: all.
  keep: 7
  # A backup that runs longer is stopped, so that it cannot block the following ones. The next one reuses what it has stored.
  # 0: at least 12 hours, and longer if persistence.size and the number of nodes need it.
  activeDeadlineSeconds: 0
  # Set either existingClaim or s3.url.
  existingClaim: ""
  s3:
    # s3://bucket/path
    url: ""
    # A Secret whose keys are AWS_ variables, such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION.
    existingSecret: ""
  # An existing service account, for credentials from the cloud provider.
  serviceAccountName: ""
  resources:
    requests:
      cpu: 250m
      memory: 512Mi

scaler:
  enabled: false
  # Empty: auth.loginSecret.
  loginSecret: ""
  minNodes: 3
  maxNodes: 9
  resources:
    requests:
      cpu: 10m
      memory: 32Mi
    limits:
      memory: 128Mi
