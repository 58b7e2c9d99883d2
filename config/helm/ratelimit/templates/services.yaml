{{- $name := include "ratelimit.name" . }}
# Gives each pod a DNS name, and resolves to all of them for QUIC clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-headless
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  # A node must find its peers before it can become ready.
  publishNotReadyAddresses: true
  selector: {{- include "ratelimit.nodeLabels" . | nindent 4 }}
  ports:
    - {name: quic, port: 7400, targetPort: quic, protocol: UDP}
    - {name: probes, port: 7481, targetPort: probes, protocol: TCP}
---
# Resolves for as long as some pod is ready and has not been deleted. The preStop hook looks it up,
# and so needs no access to the API server.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-ready
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "ratelimit.nodeLabels" . | nindent 4 }}
  ports:
    - {name: http, port: 7480, targetPort: http, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- /* PreferClose is on by default since 1.31. Its new name is stable since 1.35. */}}
  {{- if semverCompare ">=1.35.0-0" .Capabilities.KubeVersion.Version }}
  trafficDistribution: PreferSameZone
  {{- else if semverCompare ">=1.31.0-0" .Capabilities.KubeVersion.Version }}
  trafficDistribution: PreferClose
  {{- end }}
  selector: {{- include "ratelimit.nodeLabels" . | nindent 4 }}
  ports:
    - {name: http, port: 7480, targetPort: http, protocol: TCP}
    {{- if .Values.redis.enabled }}
    - {name: redis, port: 7479, targetPort: redis, protocol: TCP}
    {{- end }}
