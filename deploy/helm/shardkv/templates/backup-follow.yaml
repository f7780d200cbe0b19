{{- /* With `--reuse-values` from an older chart, `backup` and `backup.follow` lack their defaults. */}}
{{- $backup := default dict .Values.backup }}
{{- $follow := default dict $backup.follow }}
{{- if $follow.enabled }}
{{- if not $follow.claimName }}
{{- fail "backup.follow.claimName must name the PersistentVolumeClaim that stores the continuous backup" }}
{{- end }}
{{- if and $backup.enabled (eq $follow.claimName (toString $backup.claimName)) }}
{{- fail "backup.follow.claimName must differ from backup.claimName, because the continuous backup and the scheduled backups each need their own volume" }}
{{- end }}
{{- $labels := include "shardkv.backupLabels" (list . "backup-follow") }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "shardkv.name" . }}-backup-follow
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  # The process locks its directory, so the old pod must exit before the new one starts.
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  template:
    metadata:
      labels:
        {{- $labels | nindent 8 }}
    spec:
      {{- $keepDays := printf "--keep-days=%d" (default 7 $follow.keepDays | int) }}
      {{- $every := printf "--every=%d" (default 10 $follow.everySeconds | int) }}
      {{- $pod := dict "flags" (list "--follow" $keepDays $every) "claimName" $follow.claimName "resources" $follow.resources }}
      {{- include "shardkv.backupPod" (list . $pod) | nindent 6 }}
{{- end }}
