{{- define "shardkv.name" -}}
{{- if contains .Chart.Name .Release.Name }}{{ .Release.Name | trunc 40 | trimSuffix "-" }}
{{- else }}{{ printf "%s-%s" .Release.Name .Chart.Name | trunc 40 | trimSuffix "-" }}{{ end }}
{{- end }}

{{- define "shardkv.nodes" -}}{{ include "shardkv.name" . }}-nodes{{- end }}

{{- define "shardkv.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "shardkv.labels" -}}
{{ include "shardkv.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/component: node
{{- end }}

{{- /* Kubernetes forbids changing a claim template, so an existing StatefulSet keeps its size. */}}
{{- define "shardkv.claimSize" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "shardkv.name" .) }}
{{- (first .spec.volumeClaimTemplates).spec.resources.requests.storage }}
{{- else }}{{ .Values.storage.size }}{{ end }}
{{- end }}

{{- define "shardkv.account" -}}
{{- if .Values.serviceAccount.create }}{{ default (include "shardkv.name" .) .Values.serviceAccount.name }}
{{- else }}{{ default "default" .Values.serviceAccount.name }}{{ end }}
{{- end }}

{{- /* The name of the auth Secret, or "". With `--reuse-values` from an older chart, `auth` is undefined. */}}
{{- define "shardkv.auth" -}}{{ (default dict .Values.auth).secretName | default "" }}{{- end }}

{{- /* The addresses of the bootstrap nodes in ordinal order. Every pod gets the same list. */}}
{{- define "shardkv.seeds" -}}
{{- $seeds := list }}
{{- range $ordinal := until (int .Values.foundingNodes) }}
{{- $seeds = append $seeds (printf "%s-%d.%s.%s.svc:%d" (include "shardkv.name" $) $ordinal (include "shardkv.nodes" $) $.Release.Namespace (int $.Values.ports.client)) }}
{{- end }}
{{- join "," $seeds }}
{{- end }}

{{- /*
The port for the direct connections of the port `of` (client or peer), or "" if there is no fixed
one. Call it with (dict "root" . "of" "client").
*/}}
{{- define "shardkv.directPort" -}}
{{- $settings := default dict .root.Values.settings }}
{{- $ports := .root.Values.ports }}
{{- $offset := ternary (int $settings.direct_port_offset) 4 (hasKey $settings "direct_port_offset") }}
{{- $port := add (int (get $ports .of)) $offset | int }}
{{- $isOff := has (toString $settings.direct_connections | lower) (list "false" "f" "no" "n" "off" "0") }}
{{- $isTaken := has $port (list (int $ports.client) (int $ports.peer) (int $ports.http)) }}
{{- if not (or $isOff $isTaken (gt $port 65535)) }}{{ $port }}{{ end }}
{{- end }}

{{- define "shardkv.check" -}}
{{- if and (not .Values.tls.enabled) (not .Values.insecureListen) }}
{{- fail "tls.enabled is false, so anyone who can reach the pods can read and write; enable TLS or set insecureListen=true to confirm" }}
{{- end }}
{{- if and .Values.tls.enabled (not .Values.tls.secretName) }}
{{- fail "tls.secretName must name a Secret that contains tls.crt, tls.key and ca.crt" }}
{{- end }}
{{- with .Values.settings }}
{{- if and (hasKey . "hinted_handoff_prefixes") (hasKey . "keep_writes") }}
{{- $current := toString .hinted_handoff_prefixes | splitList "," | sortAlpha }}
{{- $older := toString .keep_writes | splitList "," | sortAlpha }}
{{- if not (deepEqual $current $older) }}
{{- fail "settings.hinted_handoff_prefixes and its older name settings.keep_writes have different values. Remove one of them" }}
{{- end }}
{{- end }}
{{- end }}
{{- if gt (int .Values.foundingNodes) (int .Values.replicaCount) }}
{{- fail (printf "foundingNodes (%d) must not exceed replicaCount (%d), because the cluster waits for all bootstrap nodes to start" (int .Values.foundingNodes) (int .Values.replicaCount)) }}
{{- end }}
{{- end }}
