{{- define "ratelimit.initPod" -}}
{{- $roles := list . "admin" -}}
metadata:
  labels:
    {{- include "ratelimit.releaseLabels" . | nindent 4 }}
    app.kubernetes.io/component: init
spec:
  {{- include "ratelimit.pod" . | nindent 2 }}
  restartPolicy: OnFailure
  {{- if eq .Values.tls.source "generated" }}
  initContainers: {{- include "ratelimit.issueCerts" $roles | nindent 4 }}
  {{- end }}
  containers:
    - name: init
      {{- include "ratelimit.container" . | nindent 6 }}
      command: [ratelimitctl, cluster, init, --wait, 10min]
      env:
        - {name: RATELIMIT_ENDPOINT, value: {{ include "ratelimit.seeds" . | quote }}}
        - {name: RATELIMIT_CERTS, value: /etc/ratelimit/certs}
      resources: {{- toYaml .Values.initResources | nindent 8 }}
      volumeMounts:
        - {name: certs, mountPath: /etc/ratelimit/certs, readOnly: true}
  volumes: {{- include "ratelimit.certVolumes" $roles | nindent 4 }}
{{- end }}

{{- if and .Release.IsInstall .Values.init }}
{{- $name := include "ratelimit.name" . }}
{{- $pod := include "ratelimit.initPod" . }}
# Creates the cluster, and does nothing if it exists. This is not a hook: `helm install --wait` runs
# post-install hooks once the pods are ready, and they are not ready before this Job has run.
# An upgrade has no Job, because it would create an empty cluster if all volumes had been lost.
# A Job cannot be changed, and `helm template` always renders it, so its name follows its content.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-init-{{ print .Release.Revision $pod | sha256sum | trunc 8 }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
spec:
  backoffLimit: 20
  template: {{- $pod | nindent 4 }}
{{- end }}
