{{- $name := include "ratelimit.name" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-config
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
data: {{- dict "node.toml" (include "ratelimit.config" .) "crl.pem" (.Values.tls.revocationLists | default dict | values | sortAlpha | join "\n") | toYaml | nindent 2 }}
{{- if not .Values.existingPoliciesConfigMap }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-policies
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
data: {{- dict "limits.toml" .Values.policies | toYaml | nindent 2 }}
{{- end }}
