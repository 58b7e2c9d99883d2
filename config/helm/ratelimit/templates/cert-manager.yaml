{{- if eq .Values.tls.source "certManager" }}
{{- $name := include "ratelimit.name" . }}
{{- $settings := .Values.tls.certManager }}
{{- if not $settings.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
spec:
  secretName: {{ $name }}-ca-tls
  isCA: true
  commonName: {{ $name }}-ca
  duration: 87600h
  # Nodes load the CA only when they start, so a renewed one must have the same key.
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-ca
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
spec:
  ca: {secretName: {{ $name }}-ca-tls}
{{- end }}
{{- range $role := list "node" "admin" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $role }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
spec:
  secretName: {{ $name }}-{{ $role }}-tls
  commonName: {{ $name }}
  subject:
    organizationalUnits: [{{ $role }}]
  {{- if eq $role "node" }}
  dnsNames:
    - "*.{{ include "ratelimit.domain" $ }}"
    - {{ include "ratelimit.domain" $ }}
  usages: [digital signature, client auth, server auth]
  {{- else }}
  usages: [digital signature, client auth]
  {{- end }}
  duration: {{ $settings.duration }}
  renewBefore: {{ $settings.renewBefore }}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {{- $settings.issuerRef | default (dict "name" (printf "%s-ca" $name)) | toYaml | nindent 4 }}
{{- end }}
{{- end }}
