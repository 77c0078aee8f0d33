# A DaemonSet, because a drain must leave the node running until the host's pods have written their data.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-node
  labels: {{- include "xsan.labels" (list . "node") | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "xsan.labels" (list . "node") | nindent 6 }}
  # The next node stops when the last one has its replicas again.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
  template:
    metadata:
      labels: {{- include "xsan.labels" (list . "node") | nindent 8 }}
      annotations:
        checksum/config: {{ include (print .Template.BasePath "/config.yaml") . | sha256sum }}
    spec:
      {{- include "xsan.pod" . | nindent 6 }}
      priorityClassName: system-node-critical
      serviceAccountName: {{ .Release.Name }}-join
      # The node gives the data of file systems only to processes that it can see.
      hostPID: true
      terminationGracePeriodSeconds: 45
      containers:
        - name: node
          {{- include "xsan.image" . | nindent 10 }}
          command: [{{ if .Values.orderShutdown }}bash, /etc/xsan/order-shutdown.sh, node, {{ end }}bash, /etc/xsan/node.sh{{ if .Values.trustedNetwork }}, --trusted-network{{ end }}]
          env:
            {{- include "xsan.environment" . | nindent 12 }}
            - {name: CLUSTER_ID, value: {{ quote .Values.clusterId }}}
            - {name: DATA_DIR, value: /var/lib/xsan}
            - {name: PROBE_PORT, value: {{ quote .Values.probePort }}}
          # For the devices, io_uring and locked memory.
          securityContext: {privileged: true}
          resources: {{ toJson .Values.resources.node }}
          livenessProbe:
            httpGet: {path: /healthz, port: {{ .Values.probePort }}}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: {{ .Values.probePort }}}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: config, mountPath: /etc/xsan}
            - {name: data, mountPath: /var/lib/xsan}
            - {name: devices, mountPath: /dev}
            - {name: run, mountPath: /run/xsan}
            - {name: token, mountPath: /run/token}
      volumes:
        - {name: config, configMap: {name: {{ .Release.Name }}-config}}
        - {name: data, hostPath: {path: {{ quote .Values.dataDir }}, type: DirectoryOrCreate}}
        - {name: devices, hostPath: {path: /dev}}
        - {name: token, emptyDir: {medium: Memory}}
        {{- include "xsan.runVolume" . | nindent 8 }}
