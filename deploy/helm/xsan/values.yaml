# docs/operations/kubernetes.md explains these values.

image:
  repository: xsan
  # Empty: the release of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The hosts that store data, by their names in Kubernetes. All other hosts get a node without disks.
# Empty: every host that matches nodeSelector and has no taint, at each install or upgrade.
#   - name: worker-1
#     address: 192.168.1.10       # default: its internal address in Kubernetes
#     clientAddresses: [192.168.2.11]    # further addresses, only for NBD, S3, the page and commands
#     failureDomain: rack-1
#     devices: [{path: /dev/disk/by-id/nvme-disk-1, type: ssd}]
hosts: []

# The hosts that get a node and the driver. Pods on other hosts cannot use the volumes.
nodeSelector:
  kubernetes.io/os: linux
tolerations: []

# The configuration file of all nodes, without its section "cluster". Hosts without devices store their data in files.
config:
  dataplane:
    # The exporter of Prometheus has port 9100 on most hosts.
    port: 7100

# The first start fixes these two.
clusterId: kubernetes
trustedNetwork: false

controlPort: 8080
probePort: 8081
dataDir: /var/lib/xsan
kubeletDir: /var/lib/kubelet
# The pool of the volumes. The names of the file systems begin with it too.
pool: kubernetes
# Adds transient units to each host's systemd. At a shutdown, they stop the pods with claims before XSAN and the network.
orderShutdown: true

resources:
  node: {requests: {cpu: 500m, memory: 512Mi}}
  # Give these no memory limit: all volumes of a host break if their server is killed.
  mounts: {requests: {cpu: 100m, memory: 128Mi}}
  driver: {requests: {cpu: 10m, memory: 32Mi}}

# Without the sidecars, claims bind only to persistent volumes that you have made.
sidecars:
  enabled: true
  repository: registry.k8s.io/sig-storage
  provisioner: csi-provisioner:v5.3.0
  attacher: csi-attacher:v4.9.0
  resizer: csi-resizer:v1.14.0
  snapshotter: csi-snapshotter:v8.3.0
  metadata: csi-snapshot-metadata:v1.1.0

# Tells backup programs the changed blocks of snapshots. Install the CRD SnapshotMetadataService first.
changedBlocks: false

# Further keys of a class: policy, fsType (ext4, xfs or xsan), transport (loop or nvme), fileSystem, mountOptions,
# reclaimPolicy, isDefault, annotations.
storageClasses:
  - name: xsan
  - name: xsan-xfs
    fsType: xfs
