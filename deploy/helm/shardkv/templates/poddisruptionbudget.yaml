{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "shardkv.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "shardkv.labels" . | nindent 4 }}
spec:
  maxUnavailable: {{ .Values.podDisruptionBudget.maxUnavailable }}
  # A pod that is not ready can be evicted only while the disruption budget is met.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels:
      {{- include "shardkv.selector" . | nindent 6 }}
{{- end }}
