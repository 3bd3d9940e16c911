# See docs/operations/installation.md.

# The image that you have built and pushed.
image: gyre
imagePullSecrets: []

# Decommission the last pod before you lower this.
replicas: 3

# An existing Secret with the keys `password` and `cluster-secret`. The default is the name of the release.
secretName: ""

# Any other setting of docs/configuration.md. Quote large numbers.
settings:
  workers: 2
  memory: 1gb
  # How long empty seeds wait before they form a cluster. If all seeds lose their volumes, see docs/operations/recovery.md.
  bootstrap-settle-ms: 45000

# The memory limit should be at least 1.25 × settings.memory + 64 MB.
resources:
  requests: {cpu: "2", memory: 2Gi}
  limits: {memory: 2Gi}

storage:
  size: 20Gi
  className: ""

zones:
  # Spreads the pods evenly over the zones, and uses each pod's zone as its rack. Kubernetes 1.35 and later copy the
  # node's zone label to the pod. With an earlier version, an admission webhook must do so.
  enabled: true
  label: topology.kubernetes.io/zone

serviceMonitor:
  # Needs the Prometheus Operator.
  enabled: false
  labels: {}

nodeSelector: {}
tolerations: []
