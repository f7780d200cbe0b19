{{- /*
The labels of a backup pod. Takes the root context and the component's name. They must not include
shardkv.selector, by which the Services and the disruption budget select the nodes.
*/}}
{{- define "shardkv.backupLabels" -}}
app.kubernetes.io/instance: {{ (index . 0).Release.Name }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{- /* The spec of a backup pod. Takes the root context and a dict with flags, claimName and resources. */}}
{{- define "shardkv.backupPod" -}}
{{- $pod := index . 1 }}
{{- with index . 0 }}
{{- $backup := .Values.backup }}
{{- if and (include "shardkv.auth" .) (not $backup.tokenSecretName) }}
{{- fail "backup.tokenSecretName must name a Secret with the token of a user created by `shardkv user add NAME --backup --token FILE`" }}
{{- end -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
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
      - --rate={{ default 24 $backup.rate | int }}
      {{- toYaml $pod.flags | nindent 6 }}
    terminationMessagePolicy: FallbackToLogsOnError
    env:
      - name: SHARDKV_ENDPOINTS
        value: {{ include "shardkv.seeds" . | quote }}
      # `shardkv backup verify` replays a history in TMPDIR, and only the volume is writable.
      - name: TMPDIR
        value: /backups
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
      {{- toYaml (default $resources $pod.resources) | nindent 6 }}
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
      claimName: {{ $pod.claimName | quote }}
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
{{- end }}
