{{- /* With `--reuse-values` from an older chart, `backup` lacks its defaults. */}}
{{- $backup := default dict .Values.backup }}
{{- if $backup.enabled }}
{{- if not $backup.claimName }}
{{- fail "backup.claimName must name the PersistentVolumeClaim that stores the backups" }}
{{- end }}
{{- if and (include "shardkv.auth" .) (not $backup.tokenSecretName) }}
{{- fail "backup.tokenSecretName must name a Secret with the token of a user created by `shardkv user add NAME --backup --token FILE`" }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "shardkv.name" . }}-backup
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/instance: {{ .Release.Name }}
    app.kubernetes.io/component: backup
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
            app.kubernetes.io/instance: {{ .Release.Name }}
            app.kubernetes.io/component: backup
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          {{- with .Values.image.pullSecrets }}
          imagePullSecrets:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with .Values.nodeSelector }}
          nodeSelector:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with .Values.tolerations }}
          tolerations:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: backup
              image: "{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}"
              imagePullPolicy: {{ .Values.image.pullPolicy }}
              command: [shardkv]
              args:
                - backup
                - /backups
                - --keep={{ default 7 $backup.keep | int }}
                - --rate={{ default 24 $backup.rate | int }}
                - --wait=10m
              terminationMessagePolicy: FallbackToLogsOnError
              env:
                - name: SHARDKV_ENDPOINTS
                  value: {{ include "shardkv.seeds" . | quote }}
                {{- if .Values.tls.enabled }}
                - name: SHARDKV_TLS_CERT
                  value: /etc/shardkv/tls/tls.crt
                - name: SHARDKV_TLS_KEY
                  value: /etc/shardkv/tls/tls.key
                - name: SHARDKV_TLS_CA
                  value: /etc/shardkv/tls/ca.crt
                {{- end }}
                {{- if $backup.tokenSecretName }}
                - name: SHARDKV_TOKEN_FILE
                  value: /etc/shardkv/backup/token
                {{- if not .Values.tls.enabled }}
                - name: SHARDKV_CLEAR_LOGIN
                  value: "true"
                {{- end }}
                {{- end }}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              resources:
                {{- $resources := dict "requests" (dict "cpu" "100m" "memory" "128Mi") "limits" (dict "memory" "512Mi") }}
                {{- toYaml (default $resources $backup.resources) | nindent 16 }}
              volumeMounts:
                - name: backups
                  mountPath: /backups
                {{- if .Values.tls.enabled }}
                - name: tls
                  mountPath: /etc/shardkv/tls
                  readOnly: true
                {{- end }}
                {{- if $backup.tokenSecretName }}
                - name: token
                  mountPath: /etc/shardkv/backup
                  readOnly: true
                {{- end }}
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: {{ $backup.claimName | quote }}
            {{- if .Values.tls.enabled }}
            - name: tls
              secret:
                secretName: {{ default .Values.tls.secretName $backup.tlsSecretName | quote }}
                defaultMode: 288
            {{- end }}
            {{- with $backup.tokenSecretName }}
            - name: token
              secret:
                secretName: {{ . | quote }}
                defaultMode: 288
                items:
                  - key: token
                    path: token
            {{- end }}
{{- end }}
