{{- /*
`helm rollback` runs the hooks that were rendered for the revision it returns to. So the first
installation has rollback hooks too, and no hook depends on the cluster's state at render time.
An installation has no upgrade hooks, because Argo CD would run them before the first sync.
*/}}
{{- $pods := toString (int .Values.replicaCount) }}
{{- $seconds := include "shardkv.hookSeconds" . }}
{{- $check := list "ctl" "pre-rollout" "--pods" $pods "--cordon" "--timeout" $seconds }}
{{- if not .Values.waitBeforeUpgrade }}
{{- $check = append $check "--no-wait" }}
{{- end }}
{{- $stopping := min (int $seconds) (add .Values.terminationGracePeriodSeconds .Values.preStopSeconds 30) }}
{{- include "shardkv.hook" (list . (dict
  "name" "wait"
  "events" (ternary "pre-upgrade,pre-rollback" "pre-rollback" .Release.IsUpgrade)
  "seconds" $seconds
  "script" (include "shardkv.preRollout" .)
  "args" $check
)) }}
---
{{ include "shardkv.hook" (list . (dict
  "name" "forget"
  "events" (ternary "post-upgrade,post-rollback" "post-rollback" .Release.IsUpgrade)
  "seconds" $stopping
  "script" (include "shardkv.postRollout" .)
  "args" (list "ctl" "post-rollout" "--pods" $pods "--timeout" (toString $stopping))
)) }}
