{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "shardkv.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "shardkv.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "shardkv.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "shardkv.selector" . | nindent 14 }}
    # Allow the hook pods of every revision, regardless of that revision's clientLabels.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/instance: {{ .Release.Name }}
              app.kubernetes.io/component: wait
        {{- $backup := default dict .Values.backup }}
        {{- if $backup.enabled }}
        - podSelector:
            matchLabels:
              {{- include "shardkv.backupLabels" (list . "backup") | nindent 14 }}
        {{- end }}
        {{- if (default dict $backup.follow).enabled }}
        - podSelector:
            matchLabels:
              {{- include "shardkv.backupLabels" (list . "backup-follow") | nindent 14 }}
        {{- end }}
      ports:
        - port: client
        {{- if include "shardkv.directPort" (dict "root" . "of" "client") }}
        - port: client-direct
        {{- end }}
    - from:
        - podSelector:
            {{- if .Values.networkPolicy.clientLabels }}
            matchLabels:
              {{- toYaml .Values.networkPolicy.clientLabels | nindent 14 }}
            {{- else }}
            {}
            {{- end }}
        {{- with .Values.networkPolicy.from }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - port: client
        {{- if include "shardkv.directPort" (dict "root" . "of" "client") }}
        - port: client-direct
        {{- end }}
        - port: http
{{- end }}
