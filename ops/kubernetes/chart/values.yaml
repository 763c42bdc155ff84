# The templates repeat the defaults of values that the first chart lacked, since `helm upgrade --reuse-values` does not read
# this file.

# The image that ops/kubernetes/Containerfile makes from the same checkout as this chart: a name, or both
# image.repository and image.tag.
image: localhost/cairn-csi:0.7.0
imagePullPolicy: IfNotPresent
# Such as [{name: registry}].
imagePullSecrets: []

# Each installation in one Kubernetes cluster needs its own name, and its own storageClass.name. Do not change it while
# volumes exist.
driverName: cairn.csi
# The directory of the Cairn cluster that contains new volumes. Existing ones stay where they are.
root: /kubernetes
# The kubelet's --root-dir, without symbolic links. Change it only while no volume is mounted.
kubeletDir: /var/lib/kubelet

# To use an existing cluster, name a Secret of this namespace whose entry credential.toml is the file of an administrator.
# The chart then runs no servers.
existingSecret: ""

servers:
  # The StorageClass of the servers' own volumes, which should be local disks. Empty: the default class.
  storageClass: ""
  # Turn this off only for a trial: the loss of one node can then lose data.
  onePerNode: true
  # `master` and `chunkserver` can each have their own value for these four. A map is merged with the one here, and other
  # values replace it.
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # Empty: none. Some clusters, such as those of GKE, allow the system's classes only in kube-system or with a ResourceQuota.
  priorityClassName: system-cluster-critical
  clusterDomain: cluster.local
  master:
    count: 3
    # A whole number with a unit.
    size: 10Gi
    # Further lines of the configuration file.
    settings: ""
    # A master can use one core. Unless you name its request, it requests 500m, or 100m without onePerNode or with a limit.
    # That keeps the leases on a busy node, but a crowd then delays other calls by a second or two.
    resources: {requests: {memory: 256Mi}}
    # A server delays its stop for up to so many seconds while the cluster cannot spare it.
    stopWithin: 604800
    # The seconds of maintenance that it announces when it stops. That ends when it is back.
    awayFor: 1800
  chunkserver:
    count: 3
    # A chunkserver stores no more than this, unless its settings have capacity_bytes.
    size: 100Gi
    settings: ""
    resources: {requests: {cpu: 100m, memory: 256Mi}}
    stopWithin: 604800
    # After this time, its data is copied to the others.
    awayFor: 1800
    # The default profile of containerd 2 forbids io_uring. With {type: RuntimeDefault}, a chunkserver then uses threads, which
    # are slower. {type: Localhost, localhostProfile: FILE} names a profile of your own, such as ops/packages/seccomp.json.
    seccompProfile: {type: Unconfined}

controller:
  resources: {requests: {cpu: 10m, memory: 64Mi}}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: system-cluster-critical

# The two pods on each node that can use volumes.
node:
  # A request keeps a busy node from starving its mounts. But an upgrade runs two pods for a moment, and on a full node the
  # scheduler evicts a user's pod for the second. Set no limit of memory: reaching it ends all workers of the node.
  resources: {}
  holdResources: {}
  # A node that no longer matches these three loses its mounts, so drain it first.
  nodeSelector: {}
  tolerations: [{operator: Exists}]
  affinity: {}
  priorityClassName: system-node-critical
  # With true, an upgrade replaces the pod that serves the mounts only when you delete it. This is for Linux before 6.9.
  onDelete: false

monitoring:
  # Gives the pods the annotations prometheus.io/scrape and prometheus.io/port.
  annotations: false
  # This needs the Prometheus Operator. The labels are those by which your Prometheus selects PodMonitors.
  podMonitor: {enabled: false, labels: {}}

dashboard:
  # A Secret with the entry `password`. With it, the Service RELEASE-dashboard shows the dashboard to all who know the password.
  passwordSecret: ""

backup:
  # A PersistentVolumeClaim of this namespace. With it, the CronJob RELEASE-backup saves the metadata there. Its volume must
  # survive the masters' nodes, so it must be neither a local disk nor one of this Cairn cluster.
  claim: ""
  every: 1d
  keep: 14
  # When a job looks whether a backup is due. That should happen several times in each period.
  schedule: "17 * * * *"
  resources: {requests: {cpu: 10m, memory: 64Mi}}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

s3:
  # A Secret with the credential of a gateway. With it, the Service RELEASE-s3 serves S3 on port 9000.
  secret: ""
  replicas: 2
  # A Secret of the type kubernetes.io/tls. Without one, the gateways speak plain HTTP.
  tlsSecret: ""
  # Further options of `cairn s3`, such as [--trash].
  options: []
  serviceType: ClusterIP
  resources: {requests: {cpu: 100m, memory: 128Mi}}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

storageClass:
  # Empty: the chart makes none.
  name: cairn
  # With Retain, the files stay when their claim is deleted.
  reclaimPolicy: Delete
  # Such as {replication: 2, trash: "off", entries: 1000000, mode: "0770"}.
  parameters: {}
  # Such as [write_behind, noexec]. docs/kubernetes.md lists all.
  mountOptions: []

snapshots:
  # This needs the snapshot controller and its resource definitions.
  enabled: false
  # The image of the Kubernetes project's sidecar csi-snapshotter, version 8. It runs with the controller's rights.
  image: ""
