# The servers of all volumes on a host. Volumes break with them, so an upgrade leaves these pods running.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-mounts
  labels: {{- include "xsan.labels" (list . "mounts") | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "xsan.labels" (list . "mounts") | nindent 6 }}
  updateStrategy: {type: OnDelete}
  template:
    metadata:
      labels: {{- include "xsan.labels" (list . "mounts") | nindent 8 }}
    spec:
      {{- include "xsan.pod" . | nindent 6 }}
      priorityClassName: system-node-critical
      automountServiceAccountToken: false
      # The servers must see that a program which waits for them was killed.
      hostPID: true
      terminationGracePeriodSeconds: 90
      initContainers:
        - name: wait-for-node
          {{- include "xsan.image" . | nindent 10 }}
          command:
            - bash
            - -c
            - >-
              trap 'exit 1' TERM;
              until grep -qs '"established": *true' /var/lib/xsan/node.json; do sleep 1; done
          securityContext: {seLinuxOptions: {type: spc_t}}
          volumeMounts: [{name: data, mountPath: /var/lib/xsan, readOnly: true}]
      # No liveness probes: a restart breaks more than it repairs.
      containers:
        - name: pool
          {{- include "xsan.image" . | nindent 10 }}
          command: [{{ if .Values.orderShutdown }}bash, /etc/xsan/order-shutdown.sh, pool, {{ end }}xsan-pool, --directory, /run/xsan-csi/pools]
          securityContext: {privileged: true}
          resources: {{ toJson .Values.resources.mounts }}
          volumeMounts:
            - {name: config, mountPath: /etc/xsan}
            - {name: data, mountPath: /var/lib/xsan}
            - {name: driver, mountPath: /run/xsan-csi, mountPropagation: Bidirectional}
        - name: files
          {{- include "xsan.image" . | nindent 10 }}
          command: [{{ if .Values.orderShutdown }}bash, /etc/xsan/order-shutdown.sh, files, {{ end }}xsan-csi, mounts]
          securityContext: {privileged: true}
          resources: {{ toJson .Values.resources.mounts }}
          volumeMounts:
            - {name: config, mountPath: /etc/xsan}
            - {name: data, mountPath: /var/lib/xsan}
            - {name: driver, mountPath: /run/xsan-csi, mountPropagation: HostToContainer}
            - {name: kubelet, mountPath: {{ quote .Values.kubeletDir }}, mountPropagation: Bidirectional}
            # xsan-mount lets the kernel read further ahead.
            - {name: system, mountPath: /sys}
      volumes:
        - {name: config, configMap: {name: {{ .Release.Name }}-config}}
        - {name: system, hostPath: {path: /sys}}
        - {name: data, hostPath: {path: {{ quote .Values.dataDir }}, type: DirectoryOrCreate}}
        - {name: driver, hostPath: {path: /run/xsan-csi, type: DirectoryOrCreate}}
        - {name: kubelet, hostPath: {path: {{ quote .Values.kubeletDir }}, type: Directory}}
