{{- $name := include "ratelimit.name" . }}
{{- $events := "pre-install,pre-upgrade" }}
# A copy of the new files. The ConfigMaps that the nodes read change only once it has been validated.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-validate
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
  annotations:
    {{- include "ratelimit.hook" $events | nindent 4 }}
    helm.sh/hook-weight: "-2"
data:
  {{- dict "node.toml" (include "ratelimit.config" .) | toYaml | nindent 2 }}
  {{- if not .Values.existingPoliciesConfigMap }}
  {{- dict "limits.toml" .Values.policies | toYaml | nindent 2 }}
  {{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-validate
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "ratelimit.labels" $ | nindent 4 }}
  annotations:
    {{- include "ratelimit.hook" $events | nindent 4 }}
    helm.sh/hook-weight: "-1"
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "ratelimit.releaseLabels" . | nindent 8 }}
        app.kubernetes.io/component: validate
    spec:
      {{- include "ratelimit.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: validate
          {{- include "ratelimit.container" . | nindent 10 }}
          command: [/bin/sh, -ec]
          args:
            - |
              ratelimitctl config validate /etc/ratelimit/new/limits.toml
              ratelimitctl config validate /etc/ratelimit/new/node.toml --no-files
              {{- if eq (include "ratelimit.failureDomain" .) "zone" }}
              if [ -z "$ZONE" ]; then
                echo "error: pods do not know their zone, which needs Kubernetes 1.35 and machines with the label topology.kubernetes.io/zone"
                echo "hint: add --set failureDomain=machine to survive the loss of a machine, but not of a zone"
                exit 1
              fi
              {{- end }}
          env: {{- include "ratelimit.zoneVariable" . | nindent 12 }}
          resources: {{- toYaml .Values.initResources | nindent 12 }}
          volumeMounts:
            - {name: new, mountPath: /etc/ratelimit/new, readOnly: true}
      volumes:
        - name: new
          projected:
            sources:
              - configMap: {name: {{ $name }}-validate}
              {{- with .Values.existingPoliciesConfigMap }}
              - configMap:
                  name: {{ . }}
                  items: [{key: limits.toml, path: limits.toml}]
              {{- end }}
