{{/* At most 48 characters, which leaves room for the longest suffix, that of the init Job. */}}
{{- define "ratelimit.name" -}}
{{- $name := contains .Chart.Name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 48 | trimSuffix "-" -}}
{{- end }}

{{/* Selects all pods of the release: the nodes and the init Job. */}}
{{- define "ratelimit.releaseLabels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "ratelimit.nodeLabels" -}}
{{ include "ratelimit.releaseLabels" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* Not for pods, which a new version of the chart alone should not restart. */}}
{{- define "ratelimit.labels" -}}
{{ include "ratelimit.releaseLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The name of the headless Service. It is fully qualified, to resolve from every namespace. */}}
{{- define "ratelimit.domain" -}}
{{ include "ratelimit.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Only the first three pods, so that scaling does not change the pod template. */}}
{{- define "ratelimit.seeds" -}}
{{- range $n := until (min 3 .Values.replicaCount | int) -}}
{{ if $n }},{{ end }}{{ include "ratelimit.name" $ }}-{{ $n }}.{{ include "ratelimit.domain" $ }}:7400
{{- end -}}
{{- end }}

{{- define "ratelimit.tokenSecret" -}}
{{ .Values.adminToken.existingSecret | default (printf "%s-admin-token" (include "ratelimit.name" .)) }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "ratelimit.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "ratelimit.pod" -}}
automountServiceAccountToken: false
# A Service named "ratelimitd" would add RATELIMITD_* variables, which a node rejects.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $field }}
{{ dict $field . | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/*
The init container that fills the volume `certs`. Takes a list of the root context and the roles.

A node reads a peer's role from the organizational unit of its certificate, which Helm's
genSignedCert cannot set. Helm therefore generates only the CA. No other container mounts its key.
*/}}
{{- define "ratelimit.issueCerts" -}}
{{- $ := first . -}}
{{- $domain := include "ratelimit.domain" $ -}}
- name: certs
  {{- include "ratelimit.container" $ | nindent 2 }}
  command: [/bin/sh, -ec]
  args:
    - |
      {{- range $role := rest . }}
      ratelimitctl certs {{ $role }} {{ include "ratelimit.name" $ }} --ca /etc/ratelimit/ca --dir /etc/ratelimit/certs --force
      {{- if eq $role "node" }} --host '*.{{ $domain }}' --host {{ $domain }}{{ end }}
      {{- end }}
  resources: {{- toYaml $.Values.initResources | nindent 4 }}
  volumeMounts:
    - {name: ca, mountPath: /etc/ratelimit/ca, readOnly: true}
    - {name: certs, mountPath: /etc/ratelimit/certs}
{{- end }}

{{/* The volume `certs`, and what it is made from. Takes a list of the root context and the roles. */}}
{{- define "ratelimit.certVolumes" -}}
{{- $ := first . -}}
{{- $name := include "ratelimit.name" $ -}}
{{- if eq $.Values.tls.source "generated" -}}
- name: ca
  secret: {secretName: {{ $name }}-ca, defaultMode: 288} # 0440
- name: certs
  emptyDir: {medium: Memory, sizeLimit: 1Mi}
{{- else -}}
- name: certs
  projected:
    defaultMode: 288 # 0440
    sources:
      {{- range $n, $role := rest . }}
      {{- $secret := printf "%s-%s-tls" $name $role }}
      {{- if eq $.Values.tls.source "existing" }}
      {{- $field := printf "%sSecret" $role }}
      {{- $secret = get $.Values.tls.existing $field | required (printf "tls.existing.%s is required if tls.source is existing" $field) }}
      {{- end }}
      - secret:
          name: {{ $secret }}
          items:
            {{- if not $n }}
            - {key: ca.crt, path: ca.pem}
            {{- end }}
            - {key: tls.crt, path: {{ $role }}.pem}
            - {key: tls.key, path: {{ $role }}.key}
      {{- end }}
{{- end }}
{{- end }}
