{{- define "ratelimit.initContainer" -}}
command: [/bin/sh, -ec]
args:
  - |
    if [ -n "$INITIALIZED" ]; then
      echo "$INITIALIZED"
    else
      exec ratelimitctl cluster init --wait 10min
    fi
envFrom:
  - configMapRef: {name: {{ include "ratelimit.name" . }}-initialized, optional: true}
{{- end }}

{{- $name := include "ratelimit.name" . }}
{{- $marker := printf "%s-initialized" $name }}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace $marker }}

{{- /* A reinstallation needs the old volumes, and a pod for each of them. */}}
{{- if and .Release.IsInstall $installed }}
{{- $hasVolume := false }}
{{- range $n := until (int .Values.replicaCount) }}
{{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "state-%s-%d" $name $n) }}
{{- $hasVolume = true }}
{{- end }}
{{- end }}
{{- $previousCount := int $installed.data.REPLICA_COUNT }}
{{- if and $hasVolume (lt (int .Values.replicaCount) $previousCount) }}
{{- fail (printf "%s has its data on %d volumes. Install it with replicaCount=%d, and then scale down with `helm upgrade`" $name $previousCount $previousCount) }}
{{- end }}
{{- if and .Values.init (not $hasVolume) }}
{{- fail (printf "%s had a cluster, but its volumes are gone. To restore a backup, set init=false. To start empty, run: kubectl -n %s delete configmap %s" $name .Release.Namespace $marker) }}
{{- end }}
{{- end }}

{{- /*
`helm upgrade` is how a failed installation is completed, so upgrades have these Jobs until one
revision has succeeded. With --no-hooks, that leaves no ConfigMap, but Helm's own Secrets record it.
*/}}
{{- $hasSucceeded := not (empty $installed) }}
{{- if and .Release.IsUpgrade (not $hasSucceeded) }}
{{- range (lookup "v1" "Secret" .Release.Namespace "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- $isRevision := and (eq .type "helm.sh/release.v1") (eq (get $labels "name") $.Release.Name) }}
{{- if and $isRevision (has (get $labels "status") (list "deployed" "superseded")) }}
{{- $hasSucceeded = true }}
{{- end }}
{{- end }}
{{- end }}

{{- if and .Values.init (not $hasSucceeded) }}
{{- $pod := include "ratelimit.adminPod" (list . "init" "OnFailure" (include "ratelimit.initContainer" .)) }}
---
# Creates the cluster. This is not a hook: `helm install --wait` runs post-install hooks once the
# pods are ready, and they are not ready before this Job has run.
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
---
# Without --wait, Helm runs post-install hooks at once. This one holds back the ConfigMap below until
# the cluster exists. Two `cluster init` at the same time create one cluster.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-await-init
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
  annotations:
    {{- include "ratelimit.hook" "post-install,post-upgrade" | nindent 4 }}
spec:
  backoffLimit: 20
  template: {{- $pod | nindent 4 }}
{{- end }}
---
# Disarms the init Job, which comes back with a rollback to the first revision, or with Argo CD.
# If all volumes had been lost by then, it would create a cluster that has forgotten every
# count and override. As a hook, this ConfigMap outlives the release, like the volumes.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $marker }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,pre-rollback
    helm.sh/hook-weight: "1"
data:
  REPLICA_COUNT: {{ int .Values.replicaCount | quote }}
  INITIALIZED: >-
    This release has had a cluster, so no Job creates another. If all volumes are lost, run
    `ratelimitctl cluster init` in a pod, with --restore if you have a backup.
