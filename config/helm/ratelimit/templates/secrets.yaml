{{- $name := include "ratelimit.name" . }}
{{- if eq .Values.tls.source "generated" }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace (printf "%s-ca" $name)).data }}
{{- if not $data }}
{{- /* ratelimitctl reads keys in PKCS #8, which Helm writes only for Ed25519. */}}
{{- $ca := genCAWithKey $name 3652 (genPrivateKey "ed25519") }}
{{- $data = dict "ca.pem" (b64enc $ca.Cert) "ca.key" (b64enc $ca.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-ca
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
  annotations:
    # Like the volumes, the CA outlives the release, so that client certificates stay valid.
    helm.sh/resource-policy: keep
data: {{- toYaml $data | nindent 2 }}
{{- end }}
{{- $tokens := list }}
{{- if not .Values.adminToken.existingSecret }}
{{- $tokens = append $tokens (include "ratelimit.adminTokenSecret" .) }}
{{- end }}
{{- if and .Values.clientToken.enabled (not .Values.clientToken.existingSecret) }}
{{- $tokens = append $tokens (include "ratelimit.clientTokenSecret" .) }}
{{- end }}
{{- range $secret := $tokens }}
{{- $data := (lookup "v1" "Secret" $.Release.Namespace $secret).data }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
  annotations:
    # Callers keep their tokens when the release is installed again.
    helm.sh/resource-policy: keep
data: {{- $data | default (dict "token" (randAlphaNum 48 | b64enc)) | toYaml | nindent 2 }}
{{- end }}
