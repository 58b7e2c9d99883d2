{{- $name := include "ratelimit.name" . }}
{{- $keep := include "ratelimit.addresses" (list . .Values.replicaCount) }}
{{- $command := printf "command: [ratelimitctl, cluster, shrink, --yes, --keep, %q]" $keep }}

{{- /*
The Job needs a running cluster, so it must not stand in the way of an upgrade that repairs one. A
rollback uses the hooks as they were rendered back then, and so cannot know whether it scales down.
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
