# Tokens lie here for the seconds between their creation and their use. See scripts/lib.sh.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-join
  labels: {{- include "xsan.labels" (list . "node") | nindent 4 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}-join
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ .Release.Name }}-join
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ .Release.Name }}-join], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .Release.Name }}-join
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }}-join}
subjects:
  - {kind: ServiceAccount, name: {{ .Release.Name }}-join, namespace: {{ .Release.Namespace }}}
