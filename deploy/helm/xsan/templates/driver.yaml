{{- $socket := printf "%s/plugins/csi.xsan.sock" .Values.kubeletDir }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.xsan
spec:
  # The driver has nothing to attach. But only with attachments does Kubernetes keep a claim on one host.
  attachRequired: {{ .Values.sidecars.enabled }}
  # kubelet leaves fsGroup to the driver, unless that is still of release 0.3.0.
  fsGroupPolicy: File
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-driver
  labels: {{- include "xsan.labels" (list . "driver") | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "xsan.labels" (list . "driver") | nindent 6 }}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 25%}}
  template:
    metadata:
      labels: {{- include "xsan.labels" (list . "driver") | nindent 8 }}
    spec:
      {{- include "xsan.pod" . | nindent 6 }}
      priorityClassName: system-node-critical
      automountServiceAccountToken: false
      # The driver finishes the growth of an unmounted ext4 first.
      terminationGracePeriodSeconds: 600
      containers:
        - name: driver
          {{- include "xsan.image" . | nindent 10 }}
          command:
            - xsan-csi
            - driver
            - --socket={{ $socket }}
            - --registry={{ .Values.kubeletDir }}/plugins_registry
            - --pool={{ .Values.pool }}
            - --node-id=$(HOST_NAME)
          env: [{name: HOST_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          securityContext: {privileged: true}
          resources: {{ toJson .Values.resources.driver }}
          {{- include "xsan.driverProbe" $socket | nindent 10 }}
          volumeMounts:
            - {name: devices, mountPath: /dev}
            - {name: driver, mountPath: /run/xsan-csi, mountPropagation: HostToContainer}
            - {name: kubelet, mountPath: {{ quote .Values.kubeletDir }}, mountPropagation: Bidirectional}
            - {name: run, mountPath: /run/xsan}
      volumes:
        - {name: devices, hostPath: {path: /dev}}
        - {name: driver, hostPath: {path: /run/xsan-csi, type: DirectoryOrCreate}}
        - {name: kubelet, hostPath: {path: {{ quote .Values.kubeletDir }}, type: Directory}}
        {{- include "xsan.runVolume" . | nindent 8 }}
