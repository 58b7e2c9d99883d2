{{- if .Values.podDisruptionBudget.enabled }}
{{- $name := include "ratelimit.name" . }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
spec:
  # With three replicas, a quorum survives the loss of one node only.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "ratelimit.nodeLabels" . | nindent 6 }}
{{- end }}
