{{- range .Values.storageClasses }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ .isDefault | default false | quote }}
    {{- range $key, $value := .annotations }}
    {{ quote $key }}: {{ quote $value }}
    {{- end }}
provisioner: csi.xsan
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy | default "Delete" }}
mountOptions: {{ .mountOptions | default list | toJson }}
parameters:
  policy: {{ .policy | default "default" | quote }}
  {{- with .fileSystem }}
  fileSystem: {{ quote . }}
  {{- end }}
  {{- with .transport }}
  transport: {{ quote . }}
  {{- end }}
  {{- with .fsType }}
  csi.storage.k8s.io/fstype: {{ quote . }}
  {{- end }}
{{- end }}
