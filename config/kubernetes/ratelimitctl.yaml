# A pod for running ratelimitctl inside the cluster. It is needed because ratelimitctl uses QUIC and
# `kubectl port-forward` does not support UDP. Set `image` as in ratelimit.yaml, then:
#
#   ratelimitctl certs admin operator --dir certs
#   kubectl create secret generic ratelimit-admin --from-file=certs/ca.pem \
#       --from-file=certs/admin.pem --from-file=certs/admin.key
#   kubectl apply -f config/kubernetes/ratelimitctl.yaml
#   kubectl exec -it ratelimitctl -- ratelimitctl cluster status
#   kubectl exec -i ratelimitctl -- ratelimitctl policy apply --yes /dev/stdin <limits.toml
#
# Anyone who can exec into the pod or read the secret has admin access. Delete both when you are done.
apiVersion: v1
kind: Pod
metadata:
  name: ratelimitctl
spec:
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: ratelimitctl
      image: registry.example/ratelimit:0.1.0
      command: [sleep, infinity]
      env:
        - {name: RATELIMIT_ENDPOINT, value: "ratelimit:7400"}
        - {name: RATELIMIT_CERTS, value: /etc/ratelimit/certs}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: certs, mountPath: /etc/ratelimit/certs, readOnly: true}
  volumes:
    - name: certs
      secret: {secretName: ratelimit-admin}
