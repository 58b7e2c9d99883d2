# A StatefulSet of three nodes with three replicas of each slot. If you deploy to a namespace other
# than `default`, replace `default` in the host names below.
#
# Install
#
# 1. Build the image (config/container/Dockerfile), push it to your registry and set `image` below.
# 2. Create the certificates and their secret. Do this on a machine that keeps ca.key private:
#
#   ratelimitctl certs init --dir certs
#   for n in 0 1 2; do
#     ratelimitctl certs node ratelimit-$n --dir node-$n --ca certs --host ratelimit --host ratelimit.default \
#         --host ratelimit-$n.ratelimit --host ratelimit-$n.ratelimit.default
#   done
#   kubectl create secret generic ratelimit-certs --from-file=ca.pem=certs/ca.pem \
#       $(for n in 0 1 2; do echo --from-file=ratelimit-$n.pem=node-$n/node.pem \
#                                 --from-file=ratelimit-$n.key=node-$n/node.key; done) \
#       --dry-run=client -o yaml | kubectl apply -f -
#
# 3. Run `kubectl apply -f config/kubernetes/ratelimit.yaml`.
#    If an error in this file keeps the pods from starting, fix it, apply it again and run
#    `kubectl delete pod -l app=ratelimit`. A rolling update would deadlock: it waits for
#    ratelimit-2, which waits for ratelimit-0.
# 4. When all three pods are ready, set `create` below to "no" and apply the file again. This
#    prevents ratelimit-0 from creating a second cluster if it ever loses its volume.
#
# Connect
#
# QUIC clients connect to ratelimit.default:7400 with a client certificate. HTTP clients use port
# 7480. They need a short connect timeout and must retry with the next address, because the name
# also resolves to pods that are restarting. To run ratelimitctl, see ratelimitctl.yaml.
#
# Update
#
# A rolling update restarts the next pod only after the previous one has caught up, however long
# that takes. Wait for `kubectl rollout status statefulset/ratelimit` before you start another.
#
# Scale up
#
# Issue certificates for the new nodes, add them to the secret (step 2) and to `items` below, then
# raise `replicas`. With more pods than worker machines, some pods may stay Pending, because the
# spread constraint counts a tainted control plane machine as empty. `nodeTaintsPolicy: Honor` next
# to `maxSkew` excludes it, but also excludes drained workers, so two pods may then share a machine.
#
# Scale down
#
# First make the surplus nodes leave, one at a time, starting with the highest ordinal:
#
#   ratelimitctl node leave --yes --node ratelimit-4.ratelimit.default:7400
#
# Only then lower `replicas`, which stops all surplus pods at once. If two replicas of a slot are on
# stopped nodes that have not left, the slot has no quorum until you raise `replicas` again.
#
# Replace a lost volume
#
# A pod that has lost its volume joins as a new node. Remove the old node with
# `ratelimitctl node remove NODE`.
#
# Renew certificates
#
# Issue them again with --force and update the secret (step 2). The pods see the new files within
# two minutes. Then reload each node with `kubectl exec ratelimit-0 -- sh -c 'kill -HUP 1'`, and
# repeat that if its log reports an unchanged certificate.
apiVersion: v1
kind: ConfigMap
metadata:
  name: ratelimit
data:
  # If "yes", ratelimit-0 creates a cluster when its volume is empty. Only for the first start.
  create: "yes"
  # The initial policies. After the first start, change them with `ratelimitctl policy apply`.
  limits.toml: |
    [policy.api]
    limit = "100/min"
---
apiVersion: v1
kind: Service
metadata:
  name: ratelimit
  labels: {app: ratelimit}
spec:
  # Headless: the service name resolves to all nodes, and each pod gets its own DNS name. Unready
  # pods are published because a joining node must find its peers before it can become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: ratelimit}
  ports:
    - {name: quic, port: 7400, protocol: UDP}
    # This port is unauthenticated. Restrict it with a NetworkPolicy, client tokens or certificates.
    - {name: http, port: 7480, protocol: TCP}
    # /metrics, the status page and the probes, which stay plain HTTP if you secure the port above.
    - {name: probes, port: 7481, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ratelimit
spec:
  # With three replicas, a quorum survives the loss of one node only.
  maxUnavailable: 1
  selector:
    matchLabels: {app: ratelimit}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ratelimit
spec:
  serviceName: ratelimit
  replicas: 3
  # Start all pods together: after a full outage, no node becomes ready without its peers. Updates
  # still restart one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: ratelimit}
  template:
    metadata:
      labels: {app: ratelimit}
    spec:
      # On SIGTERM the node spends up to 30 s handing off its slots, then finishes its requests.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app: ratelimit}
      containers:
        - name: ratelimitd
          image: registry.example/ratelimit:0.1.0
          command: ["/bin/sh", "-c"]
          args:
            - |
              if [ "$CREATE" = yes ] && [ "$POD_NAME" = ratelimit-0 ]; then
                set -- --create --replicas 3
              else
                set -- --join ratelimit:7400
              fi
              exec ratelimitd serve "$@" --listen 0.0.0.0:7400 --http 0.0.0.0:7480 --probes 0.0.0.0:7481 \
                  --advertise "$POD_NAME.ratelimit.$NAMESPACE:7400" --zone "$(printf %.64s "$NODE_NAME")" \
                  --data-dir /var/lib/ratelimit/data --certs "/etc/ratelimit/certs/$POD_NAME" \
                  --policies /etc/ratelimit/policies/limits.toml --log-format json
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # With the namespace, the advertised name also resolves from other namespaces.
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            # Each machine is a zone, so that two replicas of a slot do not share a machine. The name
            # is truncated to the 64 bytes that a zone allows; machine names differ in their prefix.
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: CREATE, valueFrom: {configMapKeyRef: {name: ratelimit, key: create}}}
          ports:
            - {name: quic, containerPort: 7400, protocol: UDP}
            - {name: http, containerPort: 7480, protocol: TCP}
            - {name: probes, containerPort: 7481, protocol: TCP}
          # Ready only once its replicas are in sync. Otherwise a rolling update would stop the next
          # pod and slots would lose their quorum. An unready pod still receives and serves requests.
          readinessProbe:
            httpGet: {path: "/readyz?in_sync=1", port: probes}
            periodSeconds: 2
          # The port opens after recovery, which takes minutes with fifty million keys.
          startupProbe:
            tcpSocket: {port: probes}
            periodSeconds: 5
            failureThreshold: 720
          # Not /healthz: at max_connections the node accepts new connections but closes them without
          # a response. Restarting it would not help, because the same clients would reconnect.
          livenessProbe:
            tcpSocket: {port: probes}
            periodSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: state, mountPath: /var/lib/ratelimit}
            - {name: policies, mountPath: /etc/ratelimit/policies, readOnly: true}
            - {name: certs, mountPath: /etc/ratelimit/certs, readOnly: true}
      volumes:
        - name: policies
          configMap:
            name: ratelimit
            items: [{key: limits.toml, path: limits.toml}]
        - name: certs
          secret:
            secretName: ratelimit-certs
            items:
              - {key: ca.pem, path: ratelimit-0/ca.pem}
              - {key: ratelimit-0.pem, path: ratelimit-0/node.pem}
              - {key: ratelimit-0.key, path: ratelimit-0/node.key}
              - {key: ca.pem, path: ratelimit-1/ca.pem}
              - {key: ratelimit-1.pem, path: ratelimit-1/node.pem}
              - {key: ratelimit-1.key, path: ratelimit-1/node.key}
              - {key: ca.pem, path: ratelimit-2/ca.pem}
              - {key: ratelimit-2.pem, path: ratelimit-2/node.pem}
              - {key: ratelimit-2.key, path: ratelimit-2/node.key}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
