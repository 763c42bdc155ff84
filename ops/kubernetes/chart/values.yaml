# The image that ops/kubernetes/Containerfile makes.
image: localhost/cairn-csi:0.1.0
imagePullPolicy: IfNotPresent
# Such as [{name: registry}].
imagePullSecrets: []

# Each installation in one Kubernetes cluster needs its own name, and its own storageClass.name. Do not change it while
# volumes exist.
driverName: cairn.csi
# The directory of the Cairn cluster that contains new volumes.
root: /kubernetes
# The kubelet's --root-dir, without symbolic links.
kubeletDir: /var/lib/kubelet

# To use an existing cluster, name a Secret of this namespace whose entry credential.toml is the file of an administrator.
# The chart then runs no servers.
existingSecret: ""

servers:
  # The StorageClass of the servers' own volumes, which should be local disks. Empty: the default class.
  storageClass: ""
  # Turn this off only for a trial: the loss of one node can then lose data.
  onePerNode: true
  nodeSelector: {}
  tolerations: []
  clusterDomain: cluster.local
  master:
    count: 3
    size: 10Gi
    # Further lines of the configuration file.
    settings: ""
    # Without a request, a busy node would starve it.
    resources: {requests: {cpu: 100m, memory: 256Mi}}
  chunkserver:
    count: 3
    size: 100Gi
    settings: ""
    resources: {requests: {cpu: 100m, memory: 256Mi}}
    # A chunkserver delays its stop for up to so many seconds while chunks lack replicas.
    stopWithin: 600

storageClass:
  # Empty: the chart makes none.
  name: cairn
  # With Retain, the files stay when their claim is deleted.
  reclaimPolicy: Delete
  # Such as {replication: 2, label: ssd, trash: "off", entries: 1000000, mode: "0770"}.
  parameters: {}
  # Such as [write_behind, noexec]. docs/kubernetes.md lists all.
  mountOptions: []

snapshots:
  # This needs the snapshot controller and its resource definitions.
  enabled: false
  # The image of the Kubernetes project's sidecar csi-snapshotter, version 8. It runs with the controller's rights.
  image: ""
