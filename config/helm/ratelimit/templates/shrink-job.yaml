{{- $name := include "ratelimit.name" . }}
{{- $keep := include "ratelimit.addresses" (list . .Values.replicaCount) }}
{{- $command := printf "command: [ratelimitctl, cluster, shrink, --yes, --keep, %q]" $keep }}

{{- /*
The Job needs a running cluster, and would block an upgrade that repairs a broken one. So an upgrade
runs it only if it scales down. A rollback always runs it: Helm reuses the hooks that it rendered for
the old revision, which cannot know the current number of pods.
*/}}
{{- $events := "pre-rollback" }}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 }}
{{- if or .Values.alwaysRunShrinkJob (gt (int $current) (int .Values.replicaCount)) }}
{{- $events = "pre-upgrade,pre-rollback" }}
{{- end }}
# Makes the surplus nodes leave before Kubernetes stops their pods. If they cannot, Helm stops here.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-shrink
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
  annotations:
    {{- include "ratelimit.hook" $events | nindent 4 }}
spec:
  backoffLimit: 0
  template: {{- include "ratelimit.adminPod" (list . "shrink" "Never" $command) | nindent 4 }}
