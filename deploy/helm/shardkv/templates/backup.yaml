{{- /* With `--reuse-values` from an older chart, `backup` lacks its defaults. */}}
{{- $backup := default dict .Values.backup }}
{{- if $backup.enabled }}
{{- if not $backup.claimName }}
{{- fail "backup.claimName must name the PersistentVolumeClaim that stores the backups" }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "shardkv.name" . }}-backup
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "shardkv.backupLabels" (list . "backup") | nindent 4 }}
spec:
  schedule: {{ default "0 2 * * *" $backup.schedule | quote }}
  timeZone: {{ default "Etc/UTC" $backup.timeZone | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A run whose backup is complete succeeds even if pruning fails; the backup alerts report that.
      backoffLimit: 3
      # Without a deadline, a job that is stuck would block all later ones.
      activeDeadlineSeconds: {{ default 21600 $backup.timeoutSeconds | int }}
      template:
        metadata:
          labels:
            {{- include "shardkv.backupLabels" (list . "backup") | nindent 12 }}
        spec:
          restartPolicy: Never
          {{- $flags := list (printf "--keep=%d" (default 7 $backup.keep | int)) "--wait=10m" }}
          {{- $pod := dict "flags" $flags "claimName" $backup.claimName "resources" $backup.resources }}
          {{- include "shardkv.backupPod" (list . $pod) | nindent 10 }}
{{- end }}
