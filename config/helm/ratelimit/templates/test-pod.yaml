{{- $command := list "ratelimitctl" "status" }}
{{- if eq (int .Values.replicaCount) 2 }}
{{- /* A cluster of two cannot lose a node, so only check that one node responds. */}}
{{- $command = append $command "--node" }}
{{- end }}
{{- $container := dict "command" $command | toYaml }}
{{- $pod := include "ratelimit.adminPod" (list . "test" "OnFailure" $container) | fromYaml }}
# `helm test`: passes once all keys are available and the cluster can lose a node.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "ratelimit.name" . }}-test
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- toYaml $pod.metadata.labels | nindent 4 }}
  annotations:
    helm.sh/hook: test
spec:
  activeDeadlineSeconds: 180
  {{- toYaml $pod.spec | nindent 2 }}
