# The headless Service gives each pod a DNS name, even before it is ready, for peer discovery.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "shardkv.nodes" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "shardkv.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "shardkv.selector" . | nindent 4 }}
  ports:
    - name: client
      port: {{ .Values.ports.client }}
      targetPort: client
    - name: peer
      port: {{ .Values.ports.peer }}
      targetPort: peer
    - name: http
      port: {{ .Values.ports.http }}
      targetPort: http
    {{- range $of := list "client" "peer" }}
    {{- with include "shardkv.directPort" (dict "root" $ "of" $of) }}
    - name: {{ $of }}-direct
      port: {{ . }}
      targetPort: {{ $of }}-direct
    {{- end }}
    {{- end }}
---
# The client Service routes to any ready node. Every node serves all keys over HTTP and gives
# clients the addresses of the other nodes. It has no port for direct connections, because it could
# route one to another node than the one that offered it.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "shardkv.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "shardkv.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- /* Some cloud load balancers reject ClientIP, so it is not their default. */}}
  {{- $affinity := .Values.service.sessionAffinity | default (ternary "None" "ClientIP" (eq .Values.service.type "LoadBalancer")) }}
  # A web UI login is valid only at the pod that issued it, for 12 hours.
  sessionAffinity: {{ $affinity }}
  {{- if eq $affinity "ClientIP" }}
  sessionAffinityConfig:
    clientIP:
      timeoutSeconds: 43200
  {{- end }}
  selector:
    {{- include "shardkv.selector" . | nindent 4 }}
  ports:
    - name: client
      port: {{ .Values.ports.client }}
      targetPort: client
    - name: http
      port: {{ .Values.ports.http }}
      targetPort: http
