# The guide is docs/guides/kubernetes.md in blockd's repository.

image:
  # `cargo xtask image` gives the image this name. Change it if you push the image to a registry.
  repository: localhost/blockd-csi
  # Empty means the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent

# For example [{name: my-registry}].
imagePullSecrets: []

credential:
  # `blockctl user create NAME --role provisioner --helm` prints this value, and the chart stores it in a Secret.
  files: {}
  # Without `files`: a Secret in the release's namespace with the four files that the option --output writes.
  existingSecret: blockd-credential

# The driver's log filter, such as "debug".
logLevel: info

storageClasses:
  - name: blockd
    # Whether claims without a storageClassName get this class.
    default: false
    # ext4, xfs, or nfs to make every claim a share. ReadWriteMany claims become shares, and refuse xfs.
    fsType: ext4
    reclaimPolicy: Delete
    # WaitForFirstConsumer lets the driver place a replica on the pod's node.
    volumeBindingMode: WaitForFirstConsumer
    allowVolumeExpansion: true
    mountOptions: []
    # copies, minInSync, writeThrough, encrypted, trash, locality, mkfsOptions, class and project.
    parameters: {}

# Further StorageClasses, with the same fields as above. To protect one: blockctl plan set NAME --for class:CLASS
tiers:
  enabled: false
  classes:
    - name: nvme-high-perf
      parameters: {class: high-performance}
    - name: nvme-standard
      parameters: {class: standard}
    - name: nvme-bulk
      parameters: {class: capacity}

# I/O limits that a claim can select and change, for example [{name: slow, parameters: {iops: 500}}]. The parameters are
# iops, throughput and burst. This needs Kubernetes 1.34, which the provisioner and the resizer detect when they start.
volumeAttributesClasses: []

snapshots:
  # true, false, or "auto" to enable snapshots if the cluster has the VolumeSnapshot CRDs.
  enabled: auto
  classes:
    - name: blockd
      default: false
      deletionPolicy: Delete

# Lets backup programs ask which blocks of a snapshot have changed. It needs the SnapshotMetadataService CRD.
snapshotMetadata:
  enabled: false
  # The sidecar's ports for gRPC and for its metrics.
  port: 9817
  httpPort: 9818

groupSnapshots:
  # true, false, or "auto" to enable group snapshots if the cluster serves groupsnapshot.storage.k8s.io/v1beta2.
  enabled: auto
  classes:
    - name: blockd
      default: false
      deletionPolicy: Delete

# Publish the free capacity, so that the scheduler holds back pods whose new volumes would not fit. It is off because
# volumes are thin, and may be larger than the free capacity.
storageCapacity: false

failover:
  # Move the pods of a node that is not ready and has lost contact with blockd. This allows the controller to delete
  # pods in all namespaces, and to change the status of nodes.
  enabled: false

controller:
  replicaCount: 2
  # Use the host's network if pods cannot reach the metadata servers from the pod network.
  hostNetwork: false
  # The port for /metrics and /healthz.
  httpPort: 9808
  priorityClassName: system-cluster-critical
  podAnnotations: {}
  podLabels: {}
  nodeSelector:
    kubernetes.io/os: linux
  tolerations: []
  # Empty means that the replicas prefer different nodes.
  affinity: {}
  resources:
    requests: {cpu: 10m, memory: 32Mi}

node:
  # The kubelet's --root-dir. RKE2 and K3s use this default.
  kubeletDir: /var/lib/kubelet
  # The mapping service's socket on the host. If the blockd package listens there, the mapping pod stands by.
  mappingSocket: /run/blockd-map/service.sock
  # The resources of each of the two containers of the mapping pod, through which all I/O passes.
  # Set no limits: they would stall the node's volumes.
  mappingResources:
    requests: {cpu: 100m, memory: 64Mi}
  # The number of volumes that the scheduler allows on one node. 0 means no limit.
  maxVolumes: 0
  # ReadWriteMany file systems need the host's network, because an NFS mount keeps the network and the host name of
  # the pod that has made it.
  hostNetwork: true
  # The port for /metrics and /healthz. With hostNetwork, it must be free on every host.
  httpPort: 9809
  priorityClassName: system-node-critical
  podAnnotations: {}
  podLabels: {}
  # The mapping pod runs on the same nodes. Drain a node before you exclude it.
  nodeSelector:
    kubernetes.io/os: linux
  # The plugin must run wherever a pod has a volume, and must stay to unmount it.
  tolerations:
    - operator: Exists
  affinity: {}
  resources:
    requests: {cpu: 10m, memory: 32Mi}

# The standard CSI sidecars.
sidecars:
  pullPolicy: IfNotPresent
  # klog's verbosity. 5 logs every call to the driver.
  verbosity: 2
  resources:
    requests: {cpu: 10m, memory: 32Mi}
  provisioner:
    image: registry.k8s.io/sig-storage/csi-provisioner:v6.1.0
    extraArgs: []
  attacher:
    image: registry.k8s.io/sig-storage/csi-attacher:v4.10.0
    extraArgs: []
  resizer:
    image: registry.k8s.io/sig-storage/csi-resizer:v2.0.0
    extraArgs: []
  snapshotMetadata:
    image: registry.k8s.io/sig-storage/csi-snapshot-metadata:v1.1.0
    extraArgs: []
  snapshotter:
    image: registry.k8s.io/sig-storage/csi-snapshotter:v8.4.0
    extraArgs: []
  registrar:
    image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.15.0
    extraArgs: []

rbac:
  # With false, bind the controller's service account to roles of your own.
  create: true

metrics:
  # A headless Service for the metrics of all of the driver's pods.
  service:
    enabled: true
  # Needs the Prometheus Operator. It implies the Service.
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
