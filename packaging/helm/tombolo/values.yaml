# The defaults. docs/reference/helm.md describes each value, and docs/operate/kubernetes.md is the guide.

# The same in all regions.
cluster: ""
shards: 3
# All regions by name, as in `us: {number: 1, linkDomain: us.example.com}`.
regions: {}

# For the command line.
region: ""
create: false
restartWhileDegraded: false

# Each of the following values can also stand in an entry of `regions`, where it applies to that region only.
name: tombolo
# The number of the node in each pod.
nodes: [1, 2, 3]
image:
  repository: ""
  tag: ""
  pullSecrets: []
# Keys of docs/reference/config.md.
settings: {}

# Has ca.crt and cluster.key. Without cert-manager, it also has the certificates and keys of the region's nodes.
secret: tombolo-keys
certManager:
  issuerRef: {}
  backupIssuerRef: {}
  dnsNames: []
encryption:
  secret: ""
  exceptNodes: []

storage:
  size: 20Gi
  className: ""
resources:
  requests: {cpu: 500m}
  limits: {memory: 1Gi}
# With the default settings, a server stops within 45 seconds.
terminationGracePeriodSeconds: 60

zones:
  enabled: false
  hasFeatureGate: false
shareMachines: false
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
# The user of the image.
podSecurityContext:
  runAsUser: 64100
  runAsGroup: 64100
  fsGroup: 64100

clients:
  type: ClusterIP
  annotations: {}
  sourceRanges: []
httpHosts: []
links:
  type: LoadBalancer
  annotations: {}
  sourceRanges: []

backup:
  destination: ""
  schedule: "0 3 * * *"
  keep: 7
  follow: false
  keepFor: 7d
  interval: 3s
  encryptTo: []
  acceptUnencrypted: false
  environmentSecret: ""
  serviceAccountName: ""
  volumeClaim: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}

monitoring:
  enabled: false
  tokenSecret: tombolo-monitoring
  labels: {}
  rules: true
  dashboards: false
