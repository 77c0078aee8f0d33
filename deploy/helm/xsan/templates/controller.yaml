{{- if .Values.sidecars.enabled }}
{{- $name := printf "%s-controller" .Release.Name }}
{{- $sidecars := list "provisioner" "attacher" "resizer" }}
{{- if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
{{- $sidecars = append $sidecars "snapshotter" }}
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Release.Name }}
driver: csi.xsan
deletionPolicy: Delete
---
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "xsan.labels" (list . "controller") | nindent 4 }}
spec:
  replicas: 2
  selector:
    matchLabels: {{- include "xsan.labels" (list . "controller") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "xsan.labels" (list . "controller") | nindent 8 }}
    spec:
      # Not on the host's network: the sidecars elect their leader by host name, which must be that of the pod.
      {{- include "xsan.placement" . | nindent 6 }}
      tolerations: {{ include "xsan.tolerations" . }}
      priorityClassName: system-cluster-critical
      serviceAccountName: {{ $name }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "xsan.labels" (list . "controller") | nindent 14 }}
      securityContext: {seLinuxOptions: {type: spc_t}}
      containers:
        - name: driver
          {{- include "xsan.image" . | nindent 10 }}
          command: [xsan-csi, driver, --socket=/csi/csi.sock, --pool={{ .Values.pool }}]
          resources: {{ toJson .Values.resources.driver }}
          {{- include "xsan.driverProbe" "/csi/csi.sock" | nindent 10 }}
          # The sidecars end with the driver. So the other pod takes over when this host's node is down.
          livenessProbe:
            exec: {command: [xsan-csi, probe, --socket, /csi/csi.sock]}
            periodSeconds: 20
            timeoutSeconds: 20
          volumeMounts:
            - {name: run, mountPath: /run/xsan}
            - {name: socket, mountPath: /csi}
        {{- range $sidecars }}
        - name: {{ . }}
          image: {{ $.Values.sidecars.repository }}/{{ get $.Values.sidecars . }}
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=60s]
          resources: {{ toJson $.Values.resources.driver }}
          volumeMounts: [{name: socket, mountPath: /csi}]
        {{- end }}
        {{- if .Values.changedBlocks }}
        - name: metadata
          image: {{ .Values.sidecars.repository }}/{{ .Values.sidecars.metadata }}
          args: [--csi-address=/csi/csi.sock, --tls-cert=/tls/tls.crt, --tls-key=/tls/tls.key]
          resources: {{ toJson .Values.resources.driver }}
          volumeMounts: [{name: socket, mountPath: /csi}, {name: tls, mountPath: /tls, readOnly: true}]
        {{- end }}
      volumes:
        {{- if .Values.changedBlocks }}
        - {name: tls, secret: {secretName: {{ .Release.Name }}-metadata}}
        {{- end }}
        - {name: socket, emptyDir: {}}
        {{- include "xsan.runVolume" . | nindent 8 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, update, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [update, patch]}
  - {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots, volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
  {{- if .Values.changedBlocks }}
  - {apiGroups: [cbt.storage.k8s.io], resources: [snapshotmetadataservices], verbs: [get]}
  - {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
  - {apiGroups: [authorization.k8s.io], resources: [subjectaccessreviews], verbs: [create]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}]
{{- end }}
