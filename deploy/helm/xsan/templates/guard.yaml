{{- $names := list }}
{{- range (include "xsan.hosts" . | fromYaml).list }}{{ $names = append $names .name }}{{ end }}
# A drain ignores the pods of a DaemonSet. So each host with data has a guard, which is ready when its node is.
# The budget lets a drain evict a guard only while all others are ready.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-guard
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "xsan.labels" (list . "guard") | nindent 6 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-guard
  labels: {{- include "xsan.labels" (list . "guard") | nindent 4 }}
spec:
  replicas: {{ len $names }}
  selector:
    matchLabels: {{- include "xsan.labels" (list . "guard") | nindent 6 }}
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1, maxSurge: 0}}
  template:
    metadata:
      labels: {{- include "xsan.labels" (list . "guard") | nindent 8 }}
    spec:
      {{- include "xsan.pod" . | nindent 6 }}
      priorityClassName: system-cluster-critical
      serviceAccountName: {{ .Release.Name }}-join
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              {{- range $names }}
              - matchFields: [{key: metadata.name, operator: In, values: [{{ quote . }}]}]
              {{- end }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "xsan.labels" (list . "guard") | nindent 18 }}
      containers:
        - name: guard
          {{- include "xsan.image" . | nindent 10 }}
          command: [bash, /etc/xsan/guard.sh]
          env: {{- include "xsan.environment" . | nindent 12 }}
          # SELinux lets no other container use the node's socket.
          securityContext: {seLinuxOptions: {type: spc_t}}
          resources: {{ toJson .Values.resources.driver }}
          readinessProbe:
            httpGet: {path: /readyz, port: {{ .Values.probePort }}}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 1
          volumeMounts:
            - {name: config, mountPath: /etc/xsan}
            - {name: run, mountPath: /run/xsan}
            - {name: token, mountPath: /run/token}
      volumes:
        - {name: config, configMap: {name: {{ .Release.Name }}-config}}
        - {name: token, emptyDir: {medium: Memory}}
        {{- include "xsan.runVolume" . | nindent 8 }}
