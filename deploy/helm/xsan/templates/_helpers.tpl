{{/* The hosts that store data, each with its address, as YAML under the key "list". */}}
{{- define "xsan.hosts" -}}
{{- $hosts := deepCopy .Values.hosts -}}
{{- if not $hosts -}}
  {{- $present := dig "data" dict (lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-config" .Release.Name)) -}}
  {{- range $node := (lookup "v1" "Node" "" "").items -}}
    {{- $fits := true -}}
    {{- range $node.spec.taints -}}
      {{- /* A host that is cordoned or down keeps its disks. */ -}}
      {{- $fits = and $fits (hasPrefix "node.kubernetes.io/" .key) -}}
    {{- end -}}
    {{- /* So does one that has got another taint since. */ -}}
    {{- $fits = or $fits (hasKey $present (printf "%s.conf" $node.metadata.name)) -}}
    {{- range $key, $value := $.Values.nodeSelector -}}
      {{- $fits = and $fits (eq (get $node.metadata.labels $key) $value) -}}
    {{- end -}}
    {{- if $fits -}}{{- $hosts = append $hosts (dict "name" $node.metadata.name) -}}{{- end -}}
  {{- end -}}
{{- end -}}
{{- if not $hosts -}}{{- fail "no host would store data; name them in the value hosts" -}}{{- end -}}
{{- range $host := $hosts -}}
  {{- $peer := $host.address -}}
  {{- if not $peer -}}
    {{- range dig "status" "addresses" list (lookup "v1" "Node" "" (required "a host needs a name" $host.name)) -}}
      {{- if and (not $peer) (eq .type "InternalIP") -}}{{- $peer = .address -}}{{- end -}}
    {{- end -}}
  {{- end -}}
  {{- $_ := set $host "peer" (required (printf "Kubernetes knows no address of %s; correct its name, or give its address" $host.name) $peer) -}}
{{- end -}}
{{- toYaml (dict "list" $hosts) -}}
{{- end -}}

{{/* The arguments: the root, and the name of the component. */}}
{{- define "xsan.labels" -}}
app.kubernetes.io/name: xsan
app.kubernetes.io/instance: {{ (first .).Release.Name }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{- define "xsan.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end -}}

{{/* With the host's network, storage works before the network of pods does. */}}
{{- define "xsan.pod" -}}
hostNetwork: true
{{ include "xsan.placement" . }}
tolerations: {{ include "xsan.tolerations" . }}
{{- end -}}

{{/* A host with data or with a node keeps its pods, whatever taint it has got. An upgrade would end them for good. */}}
{{- define "xsan.tolerations" -}}
{{- $names := list -}}
{{- range (include "xsan.hosts" . | fromYaml).list -}}{{- $names = append $names .name -}}{{- end -}}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items -}}
  {{- $labels := .metadata.labels | default dict -}}
  {{- if and (eq (get $labels "app.kubernetes.io/name") "xsan") (eq (get $labels "app.kubernetes.io/component") "node") -}}
    {{- $names = append $names .spec.nodeName -}}
  {{- end -}}
{{- end -}}
{{- $all := .Values.tolerations -}}
{{- range $node := (lookup "v1" "Node" "" "").items -}}
  {{- range $node.spec.taints -}}
    {{- /* These come and go with the state of a host, and a drain or a fence relies on them. */ -}}
    {{- if and (has $node.metadata.name $names) (not (hasPrefix "node.kubernetes.io/" .key)) -}}
      {{- $all = append $all (dict "key" .key "operator" "Exists" "effect" .effect) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- toJson (uniq $all) -}}
{{- end -}}

{{- define "xsan.placement" -}}
nodeSelector: {{ toJson .Values.nodeSelector }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
{{- end -}}

{{- define "xsan.environment" -}}
- {name: HOST_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
- {name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
- {name: CONTROL_PORT, value: {{ .Values.controlPort | quote }}}
- {name: JOIN_SECRET, value: {{ .Release.Name }}-join}
{{- end -}}

{{/* The socket in this directory makes root an operator. */}}
{{- define "xsan.runVolume" -}}
- {name: run, hostPath: {path: /run/xsan, type: DirectoryOrCreate}}
{{- end -}}

{{- define "xsan.driverProbe" -}}
readinessProbe:
  exec: {command: [xsan-csi, probe, --socket, {{ quote . }}]}
  periodSeconds: 10
  timeoutSeconds: 20
{{- end -}}
