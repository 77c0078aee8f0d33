{{- if .Values.changedBlocks }}
{{- if not .Values.sidecars.enabled }}{{ fail "changedBlocks needs sidecars.enabled" }}{{ end }}
{{- $name := printf "%s-metadata" .Release.Name }}
{{- $host := printf "%s.%s.svc" $name .Release.Namespace }}
{{- /* An upgrade keeps the certificate that backup programs already trust. */}}
{{- $tls := dig "data" dict (lookup "v1" "Secret" .Release.Namespace $name) }}
{{- if not (hasKey $tls "ca.crt") }}
{{- $authority := genCA $name 3650 }}
{{- $server := genSignedCert $host nil (list $host) 3650 $authority }}
{{- $tls = dict "ca.crt" (b64enc $authority.Cert) "tls.crt" (b64enc $server.Cert) "tls.key" (b64enc $server.Key) }}
{{- end }}
# Backup programs ask this service for the changed blocks of snapshots.
apiVersion: cbt.storage.k8s.io/v1beta1
kind: SnapshotMetadataService
metadata:
  name: csi.xsan
spec:
  address: {{ $host }}:50051
  audience: {{ $host }}
  caCert: {{ get $tls "ca.crt" }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
type: kubernetes.io/tls
data: {{ toJson $tls }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
spec:
  selector: {{- include "xsan.labels" (list . "controller") | nindent 4 }}
  ports: [{name: grpc, port: 50051}]
{{- end }}
