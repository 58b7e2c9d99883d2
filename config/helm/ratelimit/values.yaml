# See src/docs/operations/kubernetes.md for installing, scaling and upgrading.

# Number of nodes. With three or more, each slot has three replicas; with fewer, it has one.
# If you lower it, a Job makes the surplus nodes leave the cluster first.
replicaCount: 3

# Run that Job before every upgrade. For tools that only render the chart, such as Argo CD, and so
# cannot see that replicaCount has dropped. Set it once the cluster exists.
alwaysRunShrinkJob: false

# What the replicas of a slot are spread across.
#   zone     The machines' label topology.kubernetes.io/zone. Needs Kubernetes 1.35. With three
#            zones or more, the cluster survives the loss of one.
#   machine  For fewer zones, machines without that label, or an older Kubernetes.
#   auto     `machine`, with a warning, if no machine has that label, and otherwise `zone`. An upgrade
#            keeps the choice. Tools that only render the chart see no machines, and get `zone`.
failureDomain: auto

image:
  # An image that tools/build-image has made. There is no public one.
  repository: ratelimit
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Prefix of all resource names. Default: the release name, followed by "-ratelimit" unless it
# contains that already.
fullnameOverride: ""

# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# The policy file; see config/limits.toml. A change applies without a restart.
# Pass a file with `--set-file policies=limits.toml`.
policies: |
  [policy.api]
  limit = "100/min"

# A ConfigMap with the key `limits.toml`, to use instead of `policies`.
existingPoliciesConfigMap: ""

# Further settings in the format of config/node.toml. A change restarts the pods one by one.
# The chart sets addresses, paths and the zone through variables, which take precedence.
config: |
  [log]
  format = "json"

# Certificates for QUIC, which nodes, ratelimitctl and the Rust client use. HTTP, gRPC and Redis are
# unencrypted until you follow "Enable HTTPS" in src/docs/operations/kubernetes.md.
tls:
  # generated    The chart creates a CA, and each pod issues its certificates when it starts.
  #              Not for tools that only render the chart, such as Argo CD: they would get a new CA
  #              every time.
  # certManager  cert-manager issues and renews the certificates.
  # existing     You provide them.
  source: generated
  # The files that `ratelimitctl certs revoke` writes, one for each CA, by their names without
  # `.pem`. The nodes reload them without a restart.
  revocationLists: {}
  certManager:
    # Default: a CA created for this release. The issuer must keep the subject's organizational unit
    # and fill in `ca.crt`. Anyone who can get a certificate from it can join the cluster.
    issuerRef: {}
    duration: 8760h
    # More than 21 days, which is when the alert fires.
    renewBefore: 1440h
  # Secrets with the keys `ca.crt`, `tls.crt` and `tls.key`. The manual shows how to create them.
  existing:
    # Shared by all nodes. Issue it with
    #   ratelimitctl certs node NAME --host '*.NAME-headless.NAMESPACE.svc.cluster.local' \
    #       --host NAME-headless.NAMESPACE.svc.cluster.local
    # A renewed certificate must have the same name.
    nodeSecret: ""
    # Issue it with `ratelimitctl certs admin NAME`.
    adminSecret: ""

# The token for the console and the admin endpoints of the HTTP API.
adminToken:
  # Its name in the audit log.
  name: admin
  # A Secret with the key `token`. Default: the chart generates one, which, like the generated CA,
  # is not for tools that only render the chart.
  existingSecret: ""

# The token for HTTP, gRPC and Redis clients. `config` can add more, as [[http.tokens]] tables.
clientToken:
  # `false` opens the nodes: whoever can reach the Service can then use up every limit. To use only
  # the tokens in `config`, also set `allow_anonymous = false` there, under [http].
  enabled: true
  # A Secret with the key `token`. Default: the chart generates one, as for adminToken.
  existingSecret: ""

# The Redis protocol, on port 7479. Clients send the client token as their password.
redis:
  enabled: false

# The Service for HTTP (port 7480), gRPC (7482) and Redis (7479) clients.
service:
  type: ClusterIP
  annotations: {}

# One volume per node. Kubernetes does not let you change these after the installation.
persistence:
  size: 10Gi
  # Default: the cluster's default class.
  storageClass: ""

# See src/docs/operations/capacity.md. A node sizes its key table to fit the memory limit.
resources:
  requests: {cpu: 250m, memory: 1Gi}
  limits: {memory: 4Gi}

# Whether `helm install` runs a Job that creates an empty cluster. Turn it off to restore a backup.
init: true

# For the Jobs, the test and the containers that issue certificates.
initResources:
  requests: {cpu: 50m, memory: 64Mi}
  limits: {memory: 256Mi}

# A pod's termination grace period is the sum of these.
termination:
  # How long a node keeps running while slots would have no quorum without it. Allow for the time
  # that another node needs to catch up after a restart. If all pods are deleted, they wait 10 s.
  waitSeconds: 600
  # It then spends up to `drain_timeout` (30 s) handing off its slots, and finishes its requests.
  stopSeconds: 60

# What the scheduler does if it cannot spread the pods evenly: DoNotSchedule or ScheduleAnyway.
spread:
  # With more pods than worker machines, DoNotSchedule can leave pods Pending, because a tainted
  # machine counts as empty. With ScheduleAnyway, losing one machine can cost slots their quorum.
  machines: DoNotSchedule
  # Applies if the failure domain is `zone`. A volume ties its pod to the zone in which it first ran,
  # so with ScheduleAnyway a brief shortage of machines can leave a zone unused for good.
  zones: DoNotSchedule

podDisruptionBudget:
  enabled: true

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}

# Restricts incoming traffic. Both lists contain NetworkPolicy peers; an empty list admits nobody.
networkPolicy:
  enabled: false
  # Who may send checks. Default: all pods in the namespace.
  clients:
    - podSelector: {}
  # Who may read the metrics.
  monitoring:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}

# These apply to all pods: the nodes, the Jobs and the test.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
nodeSelector: {}
tolerations: []
priorityClassName: ""

# These apply only to the nodes.
affinity: {}
podAnnotations: {}
podLabels: {}
extraEnv: []
# The nodes reload their tokens and certificates when a `secret` or `projected` volume changes.
extraVolumes: []
extraVolumeMounts: []
