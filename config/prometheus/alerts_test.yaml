# Tests of alerts.yaml: `promtool test rules alerts_test.yaml`. Every alert needs a case in which it
# fires and one in which it stays quiet. Samples are a minute apart; `1x9` is ten samples of 1.
rule_files:
  - alerts.yaml

tests:
  - name: A single node stays quiet, even if it restarts
    interval: 1m
    input_series:
      - series: 'ratelimit_build_info{job="a", instance="a1"}'
        values: 1x9 stale 1x19
      - series: 'ratelimit_slots_served{job="a", instance="a1"}'
        values: 4096x9 stale 4096x19
      - series: 'ratelimit_slots_without_quorum{job="a", instance="a1"}'
        values: 0x9 stale 0x19
      - series: 'ratelimit_slots_under_replicated{job="a", instance="a1"}'
        values: 0x9 stale 0x19
      - series: 'ratelimit_nodes{job="a", instance="a1", state="alive"}'
        values: 1x9 stale 1x19
      - series: 'ratelimit_node_down{job="a", instance="a1", address="a1:7400"}'
        values: 0x9 stale 0x19
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[30m])
        eval_time: 30m
        exp_samples: []

  # At every moment one node is stopped, one was scraped before that, and one afterwards.
  - name: A long rolling restart stays quiet
    interval: 1m
    input_series:
      - series: 'ratelimit_build_info{job="a", instance="a1"}'
        values: stale 1 1 stale 1 1 stale 1 1 stale 1 1 stale 1 1 stale 1 1 1x9
      - series: 'ratelimit_slots_served{job="a", instance="a1"}'
        values: stale 1365 2048 stale 1365 2048 stale 1365 2048 stale 1365 2048 stale 1365 2048 stale 1365 2048 1366x9
      - series: 'ratelimit_slots_without_quorum{job="a", instance="a1"}'
        values: stale 0 0 stale 0 0 stale 0 0 stale 0 0 stale 0 0 stale 0 0 0x9
      - series: 'ratelimit_slots_under_replicated{job="a", instance="a1"}'
        values: stale 0 2048 stale 0 2048 stale 0 2048 stale 0 2048 stale 0 2048 stale 0 2048 0x9
      - series: 'ratelimit_nodes{job="a", instance="a1", state="alive"}'
        values: stale 3 2 stale 3 2 stale 3 2 stale 3 2 stale 3 2 stale 3 2 3x9
      - series: 'ratelimit_node_down{job="a", instance="a1", address="a2:7400"}'
        values: stale 0 1 stale 0 1 stale 0 1 stale 0 1 stale 0 1 stale 0 1 0x9
      - series: 'ratelimit_build_info{job="a", instance="a2"}'
        values: 1 stale 1 1 stale 1 1 stale 1 1 stale 1 1 stale 1 1 stale 1 1x9
      - series: 'ratelimit_slots_served{job="a", instance="a2"}'
        values: 2048 stale 1365 2048 stale 1365 2048 stale 1365 2048 stale 1365 2048 stale 1365 2048 stale 1365 1365x9
      - series: 'ratelimit_slots_without_quorum{job="a", instance="a2"}'
        values: 0 stale 0 0 stale 0 0 stale 0 0 stale 0 0 stale 0 0 stale 0 0x9
      - series: 'ratelimit_slots_under_replicated{job="a", instance="a2"}'
        values: 2048 stale 0 2048 stale 0 2048 stale 0 2048 stale 0 2048 stale 0 2048 stale 0 0x9
      - series: 'ratelimit_nodes{job="a", instance="a2", state="alive"}'
        values: 2 stale 3 2 stale 3 2 stale 3 2 stale 3 2 stale 3 2 stale 3 3x9
      - series: 'ratelimit_node_down{job="a", instance="a2", address="a3:7400"}'
        values: 1 stale 0 1 stale 0 1 stale 0 1 stale 0 1 stale 0 1 stale 0 0x9
      - series: 'ratelimit_build_info{job="a", instance="a3"}'
        values: 1 1 stale 1 1 stale 1 1 stale 1 1 stale 1 1 stale 1 1 stale 1x9
      - series: 'ratelimit_slots_served{job="a", instance="a3"}'
        values: 1365 2048 stale 1365 2048 stale 1365 2048 stale 1365 2048 stale 1365 2048 stale 1365 2048 stale 1365x9
      - series: 'ratelimit_slots_without_quorum{job="a", instance="a3"}'
        values: 0 0 stale 0 0 stale 0 0 stale 0 0 stale 0 0 stale 0 0 stale 0x9
      - series: 'ratelimit_slots_under_replicated{job="a", instance="a3"}'
        values: 0 2048 stale 0 2048 stale 0 2048 stale 0 2048 stale 0 2048 stale 0 2048 stale 0x9
      - series: 'ratelimit_nodes{job="a", instance="a3", state="alive"}'
        values: 3 2 stale 3 2 stale 3 2 stale 3 2 stale 3 2 stale 3 2 stale 3x9
      - series: 'ratelimit_node_down{job="a", instance="a3", address="a1:7400"}'
        values: 0 1 stale 0 1 stale 0 1 stale 0 1 stale 0 1 stale 0 1 stale 0x9
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[27m])
        eval_time: 27m
        exp_samples: []

  - name: All nodes of one cluster stop
    interval: 1m
    input_series:
      - series: 'ratelimit_build_info{job="a", instance="a1", namespace="one"}'
        values: 1x4 stale
      - series: 'ratelimit_build_info{job="a", instance="a2", namespace="one"}'
        values: 1x9 stale
      - series: 'ratelimit_build_info{job="a", instance="b1", namespace="two"}'
        values: 1x60
    alert_rule_test:
      - { alertname: RatelimitClusterDown, eval_time: 11m, exp_alerts: [] }
      - alertname: RatelimitClusterDown
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: critical, namespace: one, job: a }
            exp_annotations:
              summary: No node of a can be scraped.
              runbook: src/docs/runbooks/outage.md
      - alertname: RatelimitClusterDown
        eval_time: 60m
        exp_alerts:
          - exp_labels: { severity: critical, namespace: one, job: a }
            exp_annotations:
              summary: No node of a can be scraped.
              runbook: src/docs/runbooks/outage.md

  - name: A node without replicas dies, next to a healthy cluster
    interval: 1m
    input_series:
      - series: 'ratelimit_build_info{job="a", instance="a1"}'
        values: 1x20
      - series: 'ratelimit_slots_served{job="a", instance="a1"}'
        values: 2048x20
      - series: 'ratelimit_slots_without_quorum{job="a", instance="a1"}'
        values: 0x20
      - series: 'ratelimit_nodes{job="a", instance="a1", state="alive"}'
        values: 2x4 1x15
      - series: 'ratelimit_node_down{job="a", instance="a1", address="a2:7400"}'
        values: 0x4 1x15
      - series: 'ratelimit_build_info{job="a", instance="a2"}'
        values: 1x4 stale
      - series: 'ratelimit_slots_served{job="a", instance="a2"}'
        values: 2048x4 stale
      - series: 'ratelimit_slots_without_quorum{job="a", instance="a2"}'
        values: 0x4 stale
      - series: 'ratelimit_slots_served{job="b", instance="b1"}'
        values: 4096x20
      - series: 'ratelimit_slots_without_quorum{job="b", instance="b1"}'
        values: 0x20
      - series: 'ratelimit_node_down{job="b", instance="b1", address="b1:7400"}'
        values: 0x20
    alert_rule_test:
      - { alertname: RatelimitKeysUnavailable, eval_time: 5m, exp_alerts: [] }
      - alertname: RatelimitKeysUnavailable
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: 50% of the keys of a have no owner or no quorum.
              runbook: src/docs/runbooks/outage.md
      - { alertname: RatelimitNodeDown, eval_time: 9m, exp_alerts: [] }
      - alertname: RatelimitNodeDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, address: 'a2:7400' }
            exp_annotations:
              summary: a cannot reach its node a2:7400.
              runbook: src/docs/runbooks/node-down.md
      - { alertname: RatelimitNodeNotScraped, eval_time: 20m, exp_alerts: [] }

  - name: A firewall cuts off a node that is still scraped
    interval: 1m
    input_series:
      - series: 'ratelimit_node_down{job="a", instance="a1", address="a1:7400"}'
        values: 0x9
      - series: 'ratelimit_node_down{job="a", instance="a2", address="a1:7400"}'
        values: 0x9
      - series: 'ratelimit_node_down{job="a", instance="a3", address="a1:7400"}'
        values: 1x9
      - series: 'ratelimit_node_down{job="a", instance="a1", address="a3:7400"}'
        values: 1x9
      - series: 'ratelimit_node_down{job="a", instance="a2", address="a3:7400"}'
        values: 1x9
      - series: 'ratelimit_node_down{job="a", instance="a3", address="a3:7400"}'
        values: 0x9
    alert_rule_test:
      - alertname: RatelimitNodeDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, address: 'a3:7400' }
            exp_annotations:
              summary: a cannot reach its node a3:7400.
              runbook: src/docs/runbooks/node-down.md

  - name: One owner is partitioned and replaced, then the other loses its quorum too
    interval: 1m
    input_series:
      - series: 'ratelimit_slots_served{job="a", instance="a1"}'
        values: 2048x20
      - series: 'ratelimit_slots_without_quorum{job="a", instance="a1"}'
        values: 0 2048x19
      - series: 'ratelimit_slots_served{job="a", instance="a2"}'
        values: 2048 4096x19
      - series: 'ratelimit_slots_without_quorum{job="a", instance="a2"}'
        values: 0x9 4096x10
    alert_rule_test:
      - { alertname: RatelimitKeysUnavailable, eval_time: 9m, exp_alerts: [] }
      - alertname: RatelimitKeysUnavailable
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: 100% of the keys of a have no owner or no quorum.
              runbook: src/docs/runbooks/outage.md

  - name: A live node is not scraped
    interval: 1m
    input_series:
      - series: 'ratelimit_build_info{job="a", instance="a1"}'
        values: 1x20
      - series: 'ratelimit_slots_served{job="a", instance="a1"}'
        values: 2048x20
      - series: 'ratelimit_slots_without_quorum{job="a", instance="a1"}'
        values: 0x20
      - series: 'ratelimit_nodes{job="a", instance="a1", state="alive"}'
        values: 2x20
      - series: 'ratelimit_build_info{job="b", instance="b1"}'
        values: 1x20
    alert_rule_test:
      - { alertname: RatelimitKeysUnavailable, eval_time: 10m, exp_alerts: [] }
      - { alertname: RatelimitNodeNotScraped, eval_time: 9m, exp_alerts: [] }
      - alertname: RatelimitNodeNotScraped
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: Prometheus has no metrics from 1 of the live nodes of a.
              runbook: src/docs/runbooks/node-down.md

  - name: Checks are degraded for good in one cluster, and briefly in another
    interval: 1m
    input_series:
      - series: 'ratelimit_checks_total{job="a", instance="a1", outcome="allowed"}'
        values: 0+900x20
      - series: 'ratelimit_checks_total{job="a", instance="a1", outcome="degraded"}'
        values: 0+100x20
      - series: 'ratelimit_checks_total{job="b", instance="b1", outcome="allowed"}'
        values: 0+90000x20
      - series: 'ratelimit_checks_total{job="b", instance="b1", outcome="degraded"}'
        values: 0 50000+1x19
    alert_rule_test:
      - { alertname: RatelimitChecksDegraded, eval_time: 3m, exp_alerts: [] }
      - alertname: RatelimitChecksDegraded
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: 10% of the checks of a fail or pass uncounted.
              runbook: src/docs/runbooks/outage.md

  - name: For ten minutes, a quiet policy fails next to a busy one, and another is missing
    interval: 1m
    input_series:
      - series: 'ratelimit_check_outcomes_total{job="a", instance="a1", policy="api", outcome="allowed"}'
        values: 0+900000x20
      - series: 'ratelimit_check_outcomes_total{job="a", instance="a1", policy="login", outcome="allowed"}'
        values: 0+30x20
      - series: 'ratelimit_check_outcomes_total{job="a", instance="a2", policy="login", outcome="failed"}'
        values: 0+90x10 900x9
      - series: 'ratelimit_check_outcomes_total{job="a", instance="a1", policy="(unknown)", outcome="failed"}'
        values: 0+60x10 600x9
    alert_rule_test:
      - { alertname: RatelimitChecksFailing, eval_time: 5m, exp_alerts: [] }
      - alertname: RatelimitChecksFailing
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, policy: login }
            exp_annotations:
              summary: 75% of the checks of the policy login at a fail.
              runbook: src/docs/runbooks/failing-checks.md
          - exp_labels: { severity: critical, job: a, policy: (unknown) }
            exp_annotations:
              summary: 100% of the checks of the policy (unknown) at a fail.
              runbook: src/docs/runbooks/failing-checks.md
      - { alertname: RatelimitChecksFailing, eval_time: 13m, exp_alerts: [] }

  - name: Failures are rare, few or brief, while a stranger tries tokens
    interval: 1m
    input_series:
      - series: 'ratelimit_check_outcomes_total{job="a", instance="a1", policy="api", outcome="denied"}'
        values: 0+9600x20
      - series: 'ratelimit_check_outcomes_total{job="a", instance="a1", policy="api", outcome="failed"}'
        values: 0+400x20
      - series: 'ratelimit_check_outcomes_total{job="a", instance="a1", policy="(unknown)", outcome="failed"}'
        values: 0+5x20
      - series: 'ratelimit_check_outcomes_total{job="a", instance="a1", policy="login", outcome="failed"}'
        values: 0 5000 10000x18
      - series: 'ratelimit_access_refused_total{job="a", instance="a1"}'
        values: 0+90000x20
      - series: 'ratelimit_access_refused_total{job="b", instance="b1"}'
        values: 0+5x20
    alert_rule_test:
      - { alertname: RatelimitChecksFailing, eval_time: 3m, exp_alerts: [] }
      - { alertname: RatelimitChecksFailing, eval_time: 6m, exp_alerts: [] }
      - { alertname: RatelimitChecksFailing, eval_time: 15m, exp_alerts: [] }
      - { alertname: RatelimitAccessRefused, eval_time: 5m, exp_alerts: [] }
      - alertname: RatelimitAccessRefused
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: a keeps refusing tokens or certificates.
              runbook: src/docs/runbooks/failing-checks.md

  - name: Replicas stay out of sync, while a busy node omits a sample and another stops
    interval: 1m
    input_series:
      - series: 'ratelimit_slots_served{job="a", instance="a1"}'
        values: 2048x30
      - series: 'ratelimit_slots_under_replicated{job="a", instance="a1"}'
        values: 0 700x10 stale 700x17
      - series: 'ratelimit_slots_served{job="a", instance="a2"}'
        values: 2048x9 stale
      - series: 'ratelimit_slots_under_replicated{job="a", instance="a2"}'
        values: 0 700x8 stale
    alert_rule_test:
      - { alertname: RatelimitUnderReplicated, eval_time: 14m, exp_alerts: [] }
      - alertname: RatelimitUnderReplicated
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: At least 700 slots of a have too few in-sync replicas.
              runbook: src/docs/runbooks/node-down.md

  - name: Node identities run out
    interval: 1m
    input_series:
      - series: 'ratelimit_new_nodes_possible{job="a", instance="a1"}'
        values: 1024x20 1023x20
    alert_rule_test:
      - { alertname: RatelimitNodeIdentitiesLow, eval_time: 20m, exp_alerts: [] }
      - alertname: RatelimitNodeIdentitiesLow
        eval_time: 36m
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: Only 1023 more new nodes can ever join a.
              runbook: src/docs/runbooks/node-down.md

  - name: One disk fails, and another stalls once
    interval: 1m
    input_series:
      - series: 'ratelimit_storage_up{job="a", instance="a1"}'
        values: 1x4 0x9
      - series: 'ratelimit_storage_up{job="a", instance="a2"}'
        values: 1x5 0 1x7
    alert_rule_test:
      - { alertname: RatelimitStorageFailed, eval_time: 5m, exp_alerts: [] }
      - alertname: RatelimitStorageFailed
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: a1 }
            exp_annotations:
              summary: The storage of a1 has failed or stalled, so it grants nothing.
              runbook: src/docs/runbooks/disk.md

  - name: One disk is slow in bursts, one once, and one just before its node stops
    interval: 1m
    input_series:
      - series: 'ratelimit_disk_slow{job="a", instance="a1"}'
        values: 0x9 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0
      - series: 'ratelimit_disk_slow{job="a", instance="a2"}'
        values: 0x14 1 1 0x8
      - series: 'ratelimit_disk_slow{job="a", instance="a3"}'
        values: 0x11 1x2 stale
    alert_rule_test:
      - { alertname: RatelimitDiskSlow, eval_time: 15m, exp_alerts: [] }
      - alertname: RatelimitDiskSlow
        eval_time: 21m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: a1 }
            exp_annotations:
              summary: Disk writes or syncs on a1 often take seconds.
              runbook: src/docs/runbooks/disk.md

  - name: One of three nodes is removed, next to a cluster of two that was never replicated
    interval: 1m
    input_series:
      - series: 'ratelimit_replicas{job="a", instance="a1"}'
        values: 3x19 2x20
      - series: 'ratelimit_replicas{job="b", instance="b1"}'
        values: 1x40
    alert_rule_test:
      - { alertname: RatelimitTwoNodesLeft, eval_time: 30m, exp_alerts: [] }
      - alertname: RatelimitTwoNodesLeft
        eval_time: 36m
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: All grants of a stop if either of its two nodes is down.
              runbook: src/docs/runbooks/node-down.md

  - name: One node keeps losing packets, and one does so briefly
    interval: 1m
    input_series:
      - series: 'ratelimit_lossy_links{job="a", instance="a1"}'
        values: 0 2x9
      - series: 'ratelimit_lossy_links{job="a", instance="a2"}'
        values: 0x5 1 1 0x2
    alert_rule_test:
      - { alertname: RatelimitPacketLoss, eval_time: 4m, exp_alerts: [] }
      - alertname: RatelimitPacketLoss
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: a1 }
            exp_annotations:
              summary: a1 loses packets to 2 of the other nodes.
              runbook: src/docs/runbooks/node-down.md

  - name: One node is unfit again and again, and one only once
    interval: 1m
    input_series:
      - series: 'ratelimit_unfit{job="a", instance="a1", reason="slow_disk"}'
        values: 0x9 1x3 0 1x3 0 1x9
      - series: 'ratelimit_unfit{job="a", instance="a2", reason="untrusted_clock"}'
        values: 0x19 1 1 0x7
    alert_rule_test:
      - { alertname: RatelimitNodeUnfit, eval_time: 15m, exp_alerts: [] }
      - alertname: RatelimitNodeUnfit
        eval_time: 22m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: a1, reason: slow_disk }
            exp_annotations:
              summary: a1 is unfit to own slots (slow_disk).
              runbook: src/docs/runbooks/node-down.md

  - name: A disk fills up, and new keys are refused
    interval: 1m
    input_series:
      - series: 'ratelimit_disk_free_bytes{job="a", instance="a1"}'
        values: 900x4 240x4 190x4
      - series: 'ratelimit_disk_watermark_bytes{job="a", instance="a1"}'
        values: 100x14
      - series: 'ratelimit_new_keys_refused_total{job="a", instance="a1", policy="api"}'
        values: 0x9 50+50x4
    alert_rule_test:
      - { alertname: RatelimitDiskSpaceLow, eval_time: 4m, exp_alerts: [] }
      - alertname: RatelimitDiskSpaceLow
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: a1 }
            exp_annotations:
              summary: The disk of a1 is nearly full.
              runbook: src/docs/runbooks/disk.md
      - { alertname: RatelimitNewKeysRefused, eval_time: 8m, exp_alerts: [] }
      - alertname: RatelimitNewKeysRefused
        eval_time: 13m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, policy: api }
            exp_annotations:
              summary: a refuses new keys of the policy api.
              runbook: src/docs/runbooks/disk.md

  - name: Slots lose data, and the loss is acknowledged
    interval: 1m
    input_series:
      - series: 'ratelimit_slots_lost{job="a", instance="a1"}'
        values: 0 40x4 0
      - series: 'ratelimit_slots_lost{job="a", instance="a2"}'
        values: 0 24x4 0
      - series: 'ratelimit_slots_lost{job="b", instance="b1"}'
        values: 0x6
    alert_rule_test:
      - alertname: RatelimitSlotsLost
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: 64 slots of a may have lost counts, overrides and blocks.
              runbook: src/docs/runbooks/data-loss.md
      - { alertname: RatelimitSlotsLost, eval_time: 6m, exp_alerts: [] }

  - name: One node stays overloaded, and another has a burst
    interval: 1m
    input_series:
      - series: 'ratelimit_overloaded_total{job="a", instance="a1"}'
        values: 0+60x10
      - series: 'ratelimit_overloaded_total{job="a", instance="a2"}'
        values: 0 5000x9
    alert_rule_test:
      - { alertname: RatelimitOverloaded, eval_time: 5m, exp_alerts: [] }
      - alertname: RatelimitOverloaded
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: a1 }
            exp_annotations:
              summary: a1 is rejecting requests or connections as overloaded.
              runbook: src/docs/runbooks/overload.md

  - name: Each protocol is slow on one node
    interval: 1m
    input_series:
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="quic", job="a", instance="quic", le="0.1"}'
        values: 0+980x15
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="quic", job="a", instance="quic", le="0.5"}'
        values: 0+1000x15
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="quic", job="a", instance="quic", le="+Inf"}'
        values: 0+1000x15
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="http", job="a", instance="http", le="0.1"}'
        values: 0+980x15
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="http", job="a", instance="http", le="0.5"}'
        values: 0+1000x15
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="http", job="a", instance="http", le="+Inf"}'
        values: 0+1000x15
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="envoy", job="a", instance="envoy", le="0.1"}'
        values: 0+980x15
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="envoy", job="a", instance="envoy", le="0.5"}'
        values: 0+1000x15
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="envoy", job="a", instance="envoy", le="+Inf"}'
        values: 0+1000x15
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="redis", job="a", instance="resp", le="0.1"}'
        values: 0+980x15
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="redis", job="a", instance="resp", le="0.5"}'
        values: 0+1000x15
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="redis", job="a", instance="resp", le="+Inf"}'
        values: 0+1000x15
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="http", job="a", instance="fast", le="0.1"}'
        values: 0+995x15
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="http", job="a", instance="fast", le="0.5"}'
        values: 0+1000x15
      - series: 'ratelimit_request_duration_seconds_bucket{protocol="http", job="a", instance="fast", le="+Inf"}'
        values: 0+1000x15
    alert_rule_test:
      - { alertname: RatelimitLatencyHigh, eval_time: 10m, exp_alerts: [] }
      - alertname: RatelimitLatencyHigh
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: quic }
            exp_annotations:
              summary: More than 1% of the requests to quic take over 100 ms.
              runbook: src/docs/runbooks/overload.md
          - exp_labels: { severity: warning, job: a, instance: http }
            exp_annotations:
              summary: More than 1% of the requests to http take over 100 ms.
              runbook: src/docs/runbooks/overload.md
          - exp_labels: { severity: warning, job: a, instance: envoy }
            exp_annotations:
              summary: More than 1% of the requests to envoy take over 100 ms.
              runbook: src/docs/runbooks/overload.md
          - exp_labels: { severity: warning, job: a, instance: resp }
            exp_annotations:
              summary: More than 1% of the requests to resp take over 100 ms.
              runbook: src/docs/runbooks/overload.md

  - name: Tables fill up with keys or bytes, or keep evicting
    interval: 1m
    input_series:
      - series: 'ratelimit_keys{job="a", instance="a1"}'
        values: 95x20
      - series: 'ratelimit_keys_max{job="a", instance="a1"}'
        values: 100x20
      - series: 'ratelimit_table_bytes{job="a", instance="a2"}'
        values: 95x20
      - series: 'ratelimit_table_max_bytes{job="a", instance="a2"}'
        values: 100x20
      - series: 'ratelimit_evictions_total{job="a", instance="a3"}'
        values: 0+10x20
      - series: 'ratelimit_keys{job="a", instance="a4"}'
        values: 85x20
      - series: 'ratelimit_keys_max{job="a", instance="a4"}'
        values: 100x20
      - series: 'ratelimit_table_bytes{job="a", instance="a4"}'
        values: 85x20
      - series: 'ratelimit_table_max_bytes{job="a", instance="a4"}'
        values: 100x20
      - series: 'ratelimit_evictions_total{job="a", instance="a4"}'
        values: 0 10x19
    alert_rule_test:
      - { alertname: RatelimitTableNearlyFull, eval_time: 14m, exp_alerts: [] }
      - alertname: RatelimitTableNearlyFull
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: a1 }
            exp_annotations:
              summary: The key table of a1 is at or near its limit.
              runbook: src/docs/runbooks/overload.md
          - exp_labels: { severity: warning, job: a, instance: a2 }
            exp_annotations:
              summary: The key table of a2 is at or near its limit.
              runbook: src/docs/runbooks/overload.md
          - exp_labels: { severity: warning, job: a, instance: a3 }
            exp_annotations:
              summary: The key table of a3 is at or near its limit.
              runbook: src/docs/runbooks/overload.md

  # The test starts at Unix time 0. These are 2, 20 and 29 days; after 20 minutes all are renewed.
  - name: Certificates near their expiry
    interval: 1m
    input_series:
      - series: 'ratelimit_certificate_expiry_timestamp_seconds{job="a", instance="a1", kind="node"}'
        values: 172800x19 71193600
      - series: 'ratelimit_certificate_expiry_timestamp_seconds{job="a", instance="a2", kind="node"}'
        values: 172800x19 71193600
      - series: 'ratelimit_certificate_expiry_timestamp_seconds{job="a", instance="a1", kind="authority"}'
        values: 172800x19 71193600
      - series: 'ratelimit_certificate_expiry_timestamp_seconds{job="a", instance="a2", kind="https"}'
        values: 1728000x19 71193600
      - series: 'ratelimit_certificate_expiry_timestamp_seconds{job="a", instance="a3", kind="https"}'
        values: 2505600x19 71193600
    alert_rule_test:
      - alertname: RatelimitCertificateExpiring
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, kind: authority }
            exp_annotations:
              summary: a has a certificate (authority) with less than 21 days left.
              runbook: src/docs/runbooks/tls.md
          - exp_labels: { severity: warning, job: a, kind: https }
            exp_annotations:
              summary: a has a certificate (https) with less than 21 days left.
              runbook: src/docs/runbooks/tls.md
      - alertname: RatelimitCertificateAboutToExpire
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, kind: node }
            exp_annotations:
              summary: a has a certificate (node) with less than 3 days left.
              runbook: src/docs/runbooks/tls.md
      - { alertname: RatelimitCertificateExpiring, eval_time: 20m, exp_alerts: [] }
      - { alertname: RatelimitCertificateAboutToExpire, eval_time: 20m, exp_alerts: [] }

  - name: One application may not use a policy, and another tries once
    interval: 1m
    input_series:
      - series: 'ratelimit_check_failures_total{job="a", instance="a1", policy="api", reason="not_permitted"}'
        values: 0+60x10
      - series: 'ratelimit_check_failures_total{job="a", instance="a1", policy="login", reason="not_permitted"}'
        values: 0 1x9
    alert_rule_test:
      - { alertname: RatelimitChecksNotPermitted, eval_time: 4m, exp_alerts: [] }
      - alertname: RatelimitChecksNotPermitted
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: critical, job: a, policy: api }
            exp_annotations:
              summary: A caller of a has a valid token, but may not use the policy api.
              runbook: src/docs/runbooks/failing-checks.md

  - name: One node keeps an old token, and another cluster rotates its tokens
    interval: 1m
    input_series:
      - series: 'ratelimit_tokens_hash{job="a", instance="a1"}'
        values: 7x10
      - series: 'ratelimit_tokens_hash{job="a", instance="a2"}'
        values: 9x10
      - series: 'ratelimit_tokens_hash{job="b", instance="b1"}'
        values: 3x1 4x8
      - series: 'ratelimit_tokens_hash{job="b", instance="b2"}'
        values: 3x5 4x4
    alert_rule_test:
      - { alertname: RatelimitTokensDiverged, eval_time: 4m, exp_alerts: [] }
      - alertname: RatelimitTokensDiverged
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: The nodes of a accept different tokens.
              runbook: src/docs/runbooks/tls.md

  - name: Handshakes keep failing on one node, and fail once on another
    interval: 1m
    input_series:
      - series: 'ratelimit_http_handshakes_failed_total{job="a", instance="a1"}'
        values: 0+2x20
      - series: 'ratelimit_http_handshakes_failed_total{job="a", instance="a2"}'
        values: 0 30x19
    alert_rule_test:
      - { alertname: RatelimitHandshakesFailing, eval_time: 15m, exp_alerts: [] }
      - alertname: RatelimitHandshakesFailing
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: a1 }
            exp_annotations:
              summary: A caller cannot connect to a1 over HTTPS.
              runbook: src/docs/runbooks/tls.md

  - name: The token of one cluster's Envoy is revoked, and another has a single burst of errors
    interval: 1m
    input_series:
      - series: 'ratelimit_grpc_errors_total{job="a", instance="a1"}'
        values: 0+600x10
      - series: 'ratelimit_grpc_errors_total{job="a", instance="a2"}'
        values: 0x10
      - series: 'ratelimit_grpc_errors_total{job="b", instance="b1"}'
        values: 0 30x9
    alert_rule_test:
      - { alertname: RatelimitEnvoyCallsFailing, eval_time: 5m, exp_alerts: [] }
      - alertname: RatelimitEnvoyCallsFailing
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: Calls from Envoy to a fail, so its requests are refused, or pass without a limit.
              runbook: src/docs/runbooks/tls.md

  - name: One clock is untrusted for good, and another briefly
    interval: 1m
    input_series:
      - series: 'ratelimit_clock_untrusted{job="a", instance="a1"}'
        values: 1x10
      - series: 'ratelimit_clock_untrusted{job="a", instance="a2"}'
        values: 1 1 0x8
    alert_rule_test:
      - { alertname: RatelimitClockUntrusted, eval_time: 4m, exp_alerts: [] }
      - alertname: RatelimitClockUntrusted
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: a1 }
            exp_annotations:
              summary: a1 does not trust its clock, so it cannot decide calendar quotas.
              runbook: src/docs/runbooks/clock.md

  - name: Clocks are ahead, behind and nearly right
    interval: 1m
    input_series:
      - series: 'ratelimit_time_seconds{job="a", instance="a1"}'
        values: 30+60x15
      - series: 'ratelimit_time_seconds{job="a", instance="a2"}'
        values: -30+60x15
      - series: 'ratelimit_time_seconds{job="a", instance="a3"}'
        values: 2+60x15
    alert_rule_test:
      - { alertname: RatelimitClockSkewed, eval_time: 9m, exp_alerts: [] }
      - alertname: RatelimitClockSkewed
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: a1 }
            exp_annotations:
              summary: The clocks of a1 and Prometheus differ by 30s.
              runbook: src/docs/runbooks/clock.md
          - exp_labels: { severity: warning, job: a, instance: a2 }
            exp_annotations:
              summary: The clocks of a2 and Prometheus differ by 30s.
              runbook: src/docs/runbooks/clock.md

  - name: One policy file stays invalid, and another is corrected
    interval: 1m
    input_series:
      - series: 'ratelimit_policy_file_invalid{job="a", instance="a1"}'
        values: 1x10
      - series: 'ratelimit_policy_file_invalid{job="a", instance="a2"}'
        values: 1 1 0x8
    alert_rule_test:
      - { alertname: RatelimitPolicyFileInvalid, eval_time: 4m, exp_alerts: [] }
      - alertname: RatelimitPolicyFileInvalid
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: a1 }
            exp_annotations:
              summary: a1 cannot use its policy file, and keeps the previous policies.
              runbook: src/docs/runbooks/policies.md

  - name: One request panics, and another node restarts after earlier panics
    interval: 1m
    input_series:
      - series: 'ratelimit_request_panics_total{job="a", instance="a1"}'
        values: 0x4 1x70
      - series: 'ratelimit_request_panics_total{job="a", instance="a2"}'
        values: 3x2 0x72
    alert_rule_test:
      - { alertname: RatelimitRequestPanics, eval_time: 4m, exp_alerts: [] }
      - alertname: RatelimitRequestPanics
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: a1 }
            exp_annotations:
              summary: Requests at a1 have failed because of a bug.
              runbook: src/docs/runbooks/panics.md
      - { alertname: RatelimitRequestPanics, eval_time: 70m, exp_alerts: [] }

  - name: One change of the policies spreads, and the next does not
    interval: 1m
    input_series:
      - series: 'ratelimit_policies_version{job="a", instance="a1"}'
        values: 1 2x8 3x10
      - series: 'ratelimit_policies_version{job="a", instance="a2"}'
        values: 1 1 2x18
      - series: 'ratelimit_policies_version{job="b", instance="b1"}'
        values: 7x20
    alert_rule_test:
      - { alertname: RatelimitPoliciesDiverged, eval_time: 9m, exp_alerts: [] }
      - alertname: RatelimitPoliciesDiverged
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: The nodes of a enforce different versions of the policies.
              runbook: src/docs/runbooks/policies.md

  - name: One upgrade is forgotten, and another is finalized
    interval: 4m
    input_series:
      - series: 'ratelimit_supported_version{job="a", instance="a1"}'
        values: 2x380
      - series: 'ratelimit_cluster_version{job="a", instance="a1"}'
        values: 1x380
      - series: 'ratelimit_supported_version{job="b", instance="b1"}'
        values: 2x380
      - series: 'ratelimit_cluster_version{job="b", instance="b1"}'
        values: 1x300 2x80
    alert_rule_test:
      - { alertname: RatelimitUpgradeNotFinalized, eval_time: 23h, exp_alerts: [] }
      - alertname: RatelimitUpgradeNotFinalized
        eval_time: 25h
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: The upgrade of a has been neither finalized nor rolled back.
              runbook: src/docs/operations/upgrading.md
