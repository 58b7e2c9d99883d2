# Prometheus alert rules for ratelimitd. Add this file to `rule_files`, and scrape every node at
# least every 30 s. After a change, run `promtool test rules alerts_test.yaml`.
#
# Nodes belong to the same cluster if their `cluster`, `namespace` and `job` labels are equal; the
# first two may be absent. Give each cluster a job of its own, or a healthy one hides a broken one.
#
# `critical` needs attention now, and `warning` within a working day. `runbook` is the path of a
# page of the manual in the source tree.
groups:
  - name: ratelimit-availability
    rules:
      # A job counts as a cluster if it has exported ratelimitd's metrics within the past day.
      - alert: RatelimitClusterDown
        expr: |
          group by (cluster, namespace, job) (last_over_time(ratelimit_build_info[1d]))
          unless on (cluster, namespace, job) ratelimit_build_info
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No node of {{ $labels.job }} can be scraped.
          runbook: src/docs/runbooks/outage.md

      # The sum means nothing while slots are moving, because nodes are scraped at different
      # moments, or while a live node is not scraped.
      - alert: RatelimitKeysUnavailable
        expr: |
          1 - sum by (cluster, namespace, job) (
            ratelimit_slots_served - ratelimit_slots_without_quorum
          ) / 4096 > 0
          unless on (cluster, namespace, job) changes(ratelimit_slots_served[2m]) > 0
          unless
            count by (cluster, namespace, job) (ratelimit_build_info)
            < min by (cluster, namespace, job) (ratelimit_nodes{state="alive"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value | humanizePercentage }} of the keys of {{ $labels.job }} have no owner or no quorum.'
          runbook: src/docs/runbooks/outage.md

      - alert: RatelimitChecksDegraded
        expr: |
          sum by (cluster, namespace, job) (rate(ratelimit_checks_total{outcome="degraded"}[2m]))
          / sum by (cluster, namespace, job) (rate(ratelimit_checks_total[2m])) > 0.01
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value | humanizePercentage }} of the checks of {{ $labels.job }} fail or pass uncounted.'
          runbook: src/docs/runbooks/outage.md

      # Each policy by itself, so that a busy one cannot hide a quiet one. The minimum rate keeps a
      # few stray requests from paging anybody.
      - alert: RatelimitChecksFailing
        expr: |
          (sum by (cluster, namespace, job, policy) (rate(ratelimit_check_outcomes_total{outcome="failed"}[2m])) > 0.1)
          / sum by (cluster, namespace, job, policy) (rate(ratelimit_check_outcomes_total[2m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value | humanizePercentage }} of the checks of the policy {{ $labels.policy }} at {{ $labels.job }} fail.'
          runbook: src/docs/runbooks/failing-checks.md

      # All checks of one application can be refused, and still be a small share of their policy's.
      - alert: RatelimitChecksNotPermitted
        expr: |
          sum by (cluster, namespace, job, policy) (rate(ratelimit_check_failures_total{reason="not_permitted"}[2m])) > 0.1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: A caller of {{ $labels.job }} has a valid token, but may not use the policy {{ $labels.policy }}.
          runbook: src/docs/runbooks/failing-checks.md

      # Only a warning, because anybody who can reach a port can cause it.
      - alert: RatelimitAccessRefused
        expr: sum by (cluster, namespace, job) (rate(ratelimit_access_refused_total[2m])) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.job }} keeps refusing tokens or certificates.'
          runbook: src/docs/runbooks/failing-checks.md

      # A single panic is a bug. The long range keeps the alert up until somebody has seen it.
      - alert: RatelimitRequestPanics
        expr: increase(ratelimit_request_panics_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: Requests at {{ $labels.instance }} have failed because of a bug.
          runbook: src/docs/runbooks/panics.md

  - name: ratelimit-membership
    rules:
      # Half of the scraped nodes must agree, because one that is cut off reports all others as down.
      - alert: RatelimitNodeDown
        expr: avg by (cluster, namespace, job, address) (ratelimit_node_down) >= 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.job }} cannot reach its node {{ $labels.address }}.'
          runbook: src/docs/runbooks/node-down.md

      # Counts only running nodes that never caught up in 10 minutes, so that a long rolling restart
      # stays quiet. With `for`, this outlasts the default `repair_after`.
      - alert: RatelimitUnderReplicated
        expr: |
          sum by (cluster, namespace, job) (
            min_over_time(ratelimit_slots_under_replicated[10m]) and ratelimit_slots_served
          ) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: At least {{ $value }} slots of {{ $labels.job }} have too few in-sync replicas.
          runbook: src/docs/runbooks/node-down.md

      # A removal ends RatelimitNodeDown, but not the danger.
      - alert: RatelimitTwoNodesLeft
        expr: max by (cluster, namespace, job) (ratelimit_replicas) == 2
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: All grants of {{ $labels.job }} stop if either of its two nodes is down.
          runbook: src/docs/runbooks/node-down.md

      - alert: RatelimitPacketLoss
        expr: ratelimit_lossy_links > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} loses packets to {{ $value }} of the other nodes.'
          runbook: src/docs/runbooks/node-down.md

      # An average, because a node that keeps relapsing is fit for a moment each time.
      - alert: RatelimitNodeUnfit
        expr: avg_over_time(ratelimit_unfit[10m]) > 0.5 and ratelimit_unfit
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is unfit to own slots ({{ $labels.reason }}).'
          runbook: src/docs/runbooks/node-down.md

      - alert: RatelimitNodeNotScraped
        expr: |
          min by (cluster, namespace, job) (ratelimit_nodes{state="alive"})
          - count by (cluster, namespace, job) (ratelimit_build_info) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Prometheus has no metrics from {{ $value }} of the live nodes of {{ $labels.job }}.
          runbook: src/docs/runbooks/node-down.md

      - alert: RatelimitNodeIdentitiesLow
        expr: min by (cluster, namespace, job) (ratelimit_new_nodes_possible) < 1024
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Only {{ $value }} more new nodes can ever join {{ $labels.job }}.
          runbook: src/docs/runbooks/node-down.md

  - name: ratelimit-storage
    rules:
      - alert: RatelimitStorageFailed
        expr: ratelimit_storage_up == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The storage of {{ $labels.instance }} has failed or stalled, so it grants nothing.
          runbook: src/docs/runbooks/disk.md

      # An overloaded disk stalls in bursts, so the gauge is rarely 1 for long.
      - alert: RatelimitDiskSlow
        expr: avg_over_time(ratelimit_disk_slow[10m]) > 0.25 and ratelimit_disk_slow
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Disk writes or syncs on {{ $labels.instance }} often take seconds.
          runbook: src/docs/runbooks/disk.md

      # Refusals begin at twice the watermark.
      - alert: RatelimitDiskSpaceLow
        expr: ratelimit_disk_free_bytes < 2.5 * ratelimit_disk_watermark_bytes
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full.
          runbook: src/docs/runbooks/disk.md

      - alert: RatelimitNewKeysRefused
        expr: sum by (cluster, namespace, job, policy) (rate(ratelimit_new_keys_refused_total[2m])) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }} refuses new keys of the policy {{ $labels.policy }}.'
          runbook: src/docs/runbooks/disk.md

      - alert: RatelimitSlotsLost
        expr: sum by (cluster, namespace, job) (ratelimit_slots_lost) > 0
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} slots of {{ $labels.job }} may have lost counts, overrides and blocks.'
          runbook: src/docs/runbooks/data-loss.md

  - name: ratelimit-capacity
    rules:
      - alert: RatelimitOverloaded
        expr: rate(ratelimit_overloaded_total[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is rejecting requests or connections as overloaded.'
          runbook: src/docs/runbooks/overload.md

      - alert: RatelimitLatencyHigh
        expr: |
          max without (protocol) (
            histogram_quantile(0.99, rate(ratelimit_request_duration_seconds_bucket[5m])) > 0.1
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: More than 1% of the requests to {{ $labels.instance }} take over 100 ms.
          runbook: src/docs/runbooks/overload.md

      # Each eviction lowers the usage, so a full table may be below 90% when it is scraped.
      - alert: RatelimitTableNearlyFull
        expr: |
          ratelimit_keys / ratelimit_keys_max > 0.9
          or ratelimit_table_bytes / ratelimit_table_max_bytes > 0.9
          or rate(ratelimit_evictions_total[10m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The key table of {{ $labels.instance }} is at or near its limit.
          runbook: src/docs/runbooks/overload.md

  - name: ratelimit-configuration
    rules:
      # Not 30 days, which is when automatic renewal of a 90-day certificate usually happens. The
      # nodes' certificates tend to expire together, so they share an alert. It stops firing once
      # RatelimitCertificateAboutToExpire applies.
      - alert: RatelimitCertificateExpiring
        expr: |
          min by (cluster, namespace, job, kind) (ratelimit_certificate_expiry_timestamp_seconds) - time() < 21 * 86400
          unless on (cluster, namespace, job, kind)
            ratelimit_certificate_expiry_timestamp_seconds{kind!="authority"} - time() < 3 * 86400
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.job }} has a certificate ({{ $labels.kind }}) with less than 21 days left.'
          runbook: src/docs/runbooks/tls.md

      # The expiry of the CA certificate stops no node.
      - alert: RatelimitCertificateAboutToExpire
        expr: |
          min by (cluster, namespace, job, kind) (ratelimit_certificate_expiry_timestamp_seconds{kind!="authority"})
          - time() < 3 * 86400
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }} has a certificate ({{ $labels.kind }}) with less than 3 days left.'
          runbook: src/docs/runbooks/tls.md

      # A caller that reaches the wrong node is refused. A rotation takes a few minutes.
      - alert: RatelimitTokensDiverged
        expr: |
          max by (cluster, namespace, job) (ratelimit_tokens_hash)
          != min by (cluster, namespace, job) (ratelimit_tokens_hash)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The nodes of {{ $labels.job }} accept different tokens.
          runbook: src/docs/runbooks/tls.md

      - alert: RatelimitHandshakesFailing
        expr: rate(ratelimit_http_handshakes_failed_total[5m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A caller cannot connect to {{ $labels.instance }} over HTTPS.
          runbook: src/docs/runbooks/tls.md

      # After an error, Envoy refuses the request or lets it pass, and logs nothing.
      # It gets one for every request if its token has been revoked.
      - alert: RatelimitEnvoyCallsFailing
        expr: sum by (cluster, namespace, job) (rate(ratelimit_grpc_errors_total[2m])) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Calls from Envoy to {{ $labels.job }} fail, so its requests are refused, or pass without a limit.
          runbook: src/docs/runbooks/tls.md

      # Remove this rule if you set `clock.max_error = "off"`, with which it always fires.
      - alert: RatelimitClockUntrusted
        expr: ratelimit_clock_untrusted > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} does not trust its clock, so it cannot decide calendar quotas.'
          runbook: src/docs/runbooks/clock.md

      # 5 s is the default of `clock.max_error`.
      - alert: RatelimitClockSkewed
        expr: abs(ratelimit_time_seconds - timestamp(ratelimit_time_seconds)) > 5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The clocks of {{ $labels.instance }} and Prometheus differ by {{ $value | humanizeDuration }}.
          runbook: src/docs/runbooks/clock.md

      - alert: RatelimitPolicyFileInvalid
        expr: ratelimit_policy_file_invalid > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} cannot use its policy file, and keeps the previous policies.'
          runbook: src/docs/runbooks/policies.md

      - alert: RatelimitPoliciesDiverged
        expr: |
          max by (cluster, namespace, job) (ratelimit_policies_version)
          != min by (cluster, namespace, job) (ratelimit_policies_version)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The nodes of {{ $labels.job }} enforce different versions of the policies.
          runbook: src/docs/runbooks/policies.md

      - alert: RatelimitUpgradeNotFinalized
        expr: |
          max by (cluster, namespace, job) (ratelimit_supported_version)
          > max by (cluster, namespace, job) (ratelimit_cluster_version)
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: The upgrade of {{ $labels.job }} has been neither finalized nor rolled back.
          runbook: src/docs/operations/upgrading.md
