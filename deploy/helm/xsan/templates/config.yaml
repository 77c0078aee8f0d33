{{- $hosts := (include "xsan.hosts" . | fromYaml).list }}
{{- $common := mergeOverwrite (dict "storage" (ternary (dict "default_replica_count" 1) (dict) (eq (len $hosts) 1))) (deepCopy .Values.config) }}
{{- $peers := list }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-config
  labels: {{- include "xsan.labels" (list . "node") | nindent 4 }}
data:
  {{- range $hosts }}
  {{- $peers = append $peers .peer }}
  {{- $config := deepCopy $common }}
  {{- with .devices }}{{ $_ := set $config.storage "devices" . }}{{ end }}
  {{- $cluster := dict }}
  {{- with .failureDomain }}{{ $_ := set $cluster "failure_domain" . }}{{ end }}
  {{- if hasKey . "clientAddresses" }}{{ $_ := set $cluster "client_ip" (.clientAddresses | default list) }}{{ end }}
  {{- with $cluster }}{{ $_ := set $config "cluster" . }}{{ end }}
  {{ .name }}.conf: {{ toJson $config | quote }}
  {{- if .address }}
  {{ .name }}.address: {{ quote .address }}
  {{- end }}
  {{- end }}
  {{- $diskless := mergeOverwrite (dict "dataplane" dict) (deepCopy $common) }}
  {{- $_ := unset $diskless.storage "devices" }}
  {{- $_ := set $diskless.dataplane "stores" 0 }}
  without_disks.conf: {{ toJson $diskless | quote }}
  founder: {{ (first $hosts).name | quote }}
  peers: {{ join "," $peers | quote }}
  {{- (.Files.Glob "scripts/*").AsConfig | nindent 2 }}
