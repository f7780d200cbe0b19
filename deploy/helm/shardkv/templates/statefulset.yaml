{{- include "shardkv.check" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "shardkv.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "shardkv.labels" . | nindent 4 }}
spec:
  serviceName: {{ include "shardkv.nodes" . }}
  replicas: {{ .Values.replicaCount }}
  # Start the pods in parallel, because bootstrap requires all bootstrap nodes. Rolling updates
  # still replace one pod at a time, and wait until its replicas have a leader and have caught up.
  # The waitBeforeUpgrade hook ensures that the other pods are up when an update starts.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: 5
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "shardkv.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "shardkv.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "shardkv.account" . }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ add .Values.terminationGracePeriodSeconds .Values.preStopSeconds }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      {{- if ne .Values.podAntiAffinity "none" }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.podAntiAffinity "hard" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ .Values.topologyKey }}
              labelSelector:
                matchLabels:
                  {{- include "shardkv.selector" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ .Values.topologyKey }}
                labelSelector:
                  matchLabels:
                    {{- include "shardkv.selector" . | nindent 20 }}
          {{- end }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if .Values.awaitRestore }}
      initContainers:
        # Delays the node until its restored directory is on the volume; see docs/disaster-recovery.md. The
        # final sleep lets the `kubectl exec` that copied the directory finish.
        - name: restore
          image: "{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [sh, -c, "trap 'exit 1' TERM; until [ -d /var/lib/shardkv/node ]; do sleep 1; done; sleep 2"]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/shardkv
      {{- end }}
      containers:
        - name: node
          image: "{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [auto]
          env:
            - name: SHARDKV_NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: SHARDKV_CLIENT
              value: "$(SHARDKV_NODE).{{ include "shardkv.nodes" . }}.{{ .Release.Namespace }}.svc:{{ .Values.ports.client }}"
            - name: SHARDKV_PEER
              value: "$(SHARDKV_NODE).{{ include "shardkv.nodes" . }}.{{ .Release.Namespace }}.svc:{{ .Values.ports.peer }}"
            - name: SHARDKV_HTTP
              value: "$(SHARDKV_NODE).{{ include "shardkv.nodes" . }}.{{ .Release.Namespace }}.svc:{{ .Values.ports.http }}"
            - name: SHARDKV_SEEDS
              value: {{ include "shardkv.seeds" . | quote }}
            - name: SHARDKV_ENDPOINTS
              value: {{ include "shardkv.seeds" . | quote }}
            - name: SHARDKV_GROUPS
              value: {{ .Values.groups | quote }}
            - name: SHARDKV_REPLICAS
              value: {{ .Values.replicas | quote }}
            - name: SHARDKV_SHARDS
              value: {{ .Values.shards | quote }}
            {{- if .Values.location }}
            - name: SHARDKV_LOCATION
              value: {{ .Values.location | quote }}
            {{- else if .Values.zoneLabel }}
            - name: SHARDKV_LOCATION
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['{{ .Values.zoneLabel }}']
            {{- end }}
            - name: SHARDKV_DATA
              value: /var/lib/shardkv/node
            - name: SHARDKV_LISTEN_HOST
              value: {{ .Values.listenHost | quote }}
            - name: SHARDKV_LOG_TO
              value: stderr
            {{- if .Values.tls.enabled }}
            - name: SHARDKV_TLS_CERT
              value: /etc/shardkv/tls/tls.crt
            - name: SHARDKV_TLS_KEY
              value: /etc/shardkv/tls/tls.key
            - name: SHARDKV_TLS_CA
              value: /etc/shardkv/tls/ca.crt
            - name: SHARDKV_TLS_CLIENT_AUTH
              value: {{ .Values.tls.clientAuth | quote }}
            {{- else }}
            - name: SHARDKV_INSECURE_LISTEN
              value: "true"
            {{- end }}
            {{- if include "shardkv.auth" . }}
            - name: SHARDKV_ADMIN_PASSWORD_FILE
              value: /etc/shardkv/auth/admin-password
            - name: SHARDKV_NODE_SECRET_FILE
              value: /etc/shardkv/auth/node-secret
            {{- end }}
            {{- /* Pass hinted_handoff_prefixes under its older name, keep_writes, which every image version accepts. */}}
            {{- $settings := omit (default dict .Values.settings) "hinted_handoff_prefixes" }}
            {{- if hasKey (default dict .Values.settings) "hinted_handoff_prefixes" }}
            {{- $_ := set $settings "keep_writes" .Values.settings.hinted_handoff_prefixes }}
            {{- end }}
            {{- range $key, $value := $settings }}
            - name: SHARDKV_{{ upper $key }}
              {{- /* Helm parses numbers as floats and would format 1000000 as 1e+06. */}}
              value: {{ kindIs "float64" $value | ternary (toJson $value) $value | quote }}
            {{- end }}
          ports:
            - name: client
              containerPort: {{ .Values.ports.client }}
            - name: peer
              containerPort: {{ .Values.ports.peer }}
            - name: http
              containerPort: {{ .Values.ports.http }}
            {{- range $of := list "client" "peer" }}
            {{- with include "shardkv.directPort" (dict "root" $ "of" $of) }}
            - name: {{ $of }}-direct
              containerPort: {{ . }}
            {{- end }}
            {{- end }}
          # /livez succeeds while the node waits for bootstrap or replays its log.
          startupProbe:
            httpGet:
              path: /livez
              port: http
              scheme: {{ ternary "HTTPS" "HTTP" .Values.tls.enabled }}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          # Check only the process, because restarting a node does not restore its group's quorum.
          livenessProbe:
            httpGet:
              path: /livez
              port: http
              scheme: {{ ternary "HTTPS" "HTTP" .Values.tls.enabled }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
              scheme: {{ ternary "HTTPS" "HTTP" .Values.tls.enabled }}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 2
          {{- if gt (int .Values.preStopSeconds) 0 }}
          lifecycle:
            preStop:
              exec:
                command: [sleep, {{ .Values.preStopSeconds | quote }}]
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/shardkv
            {{- if .Values.tls.enabled }}
            - name: tls
              mountPath: /etc/shardkv/tls
              readOnly: true
            {{- end }}
            {{- if include "shardkv.auth" . }}
            - name: auth
              mountPath: /etc/shardkv/auth
              readOnly: true
            {{- end }}
      {{- if or .Values.tls.enabled (include "shardkv.auth" .) }}
      volumes:
        {{- if .Values.tls.enabled }}
        - name: tls
          secret:
            secretName: {{ .Values.tls.secretName }}
            # Mode 0440: only the owner and the pod's group can read the private key.
            defaultMode: 288
        {{- end }}
        {{- with include "shardkv.auth" . }}
        # Nodes reload node-secret and node-secret.accepted, so use neither `items` nor `subPath`.
        - name: auth
          secret:
            secretName: {{ . }}
            defaultMode: 288
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          {{- include "shardkv.selector" . | nindent 10 }}
      spec:
        accessModes:
          {{- toYaml .Values.storage.accessModes | nindent 10 }}
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ include "shardkv.claimSize" . }}
