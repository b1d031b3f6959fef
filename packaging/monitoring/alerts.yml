# Alerts for Tombolo. They need the labels that prometheus.yml adds; alerts.test.yml tests them.
#
# critical: clients are affected or data is in danger; act now. warning: act within a working day.
groups:
  - name: tombolo-availability
    rules:
      - alert: TomboloNodeDown
        expr: |
          max by (cluster, region, node) (up{job=~"tombolo.*"}) == 0
          and on (cluster, region) max by (cluster, region) (up{job=~"tombolo.*"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node }} in {{ $labels.region }} does not answer scrapes.
          runbook: docs/operate/runbooks/node-loss.md

      - alert: TomboloRegionDown
        expr: |
          max by (cluster, region) (up{job=~"tombolo.*"}) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: No node in {{ $labels.region }} answers scrapes.
          runbook: docs/operate/runbooks/region-loss.md

      # The second part finds a leader that only a minority of followers can hear, and the third a shard whose
      # hosts are all down.
      - alert: TomboloNoQuorum
        expr: |
          count by (cluster, region) (
            max by (cluster, region, shard) (tombolo_raft_has_quorum) == 0
            or max by (cluster, region, shard) (tombolo_raft_has_quorum and tombolo_raft_is_leader == 1) == 0
          )
          or min by (cluster, region) (tombolo_shards_without_leader) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Region {{ $labels.region }} has no quorum in {{ $value }} of its shards, which refuse writes.
          runbook: docs/operate/runbooks/no-quorum.md

      - alert: TomboloLeadersUnstable
        expr: |
          max by (cluster, region) (increase(tombolo_raft_leader_changes_total[15m])) > 10
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A shard in {{ $labels.region }} has changed its leader more than 10 times in 15 minutes.
          runbook: docs/operate/runbooks/no-quorum.md

      - alert: TomboloCommitsStuck
        expr: |
          max by (cluster, region, shard) (tombolo_commit_stuck_seconds) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Commits in {{ $labels.region }} wait for shard {{ $labels.shard }}, and keep keys of other shards locked.
          runbook: docs/operate/runbooks/commits-stuck.md

      # Not counted: mistakes of clients, redirects to a leader, and limits of single users.
      - alert: TomboloRequestsFailing
        expr: |
          sum by (cluster, region) (
            rate(tombolo_rpc_requests_total{
              code=~"UNAVAILABLE|DEADLINE_EXCEEDED|RESOURCE_EXHAUSTED|INTERNAL",
              reason!~"NOT_LEADER|DRAINING|USER_LIMIT_REACHED"
            }[5m])
            or rate(tombolo_rpc_requests_total{reason=~"REGION_FENCED|COUNTERS_WENT_BACK"}[5m])
          )
          / sum by (cluster, region) (rate(tombolo_rpc_requests_total[5m])) > 0.05
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: In {{ $labels.region }}, {{ $value | humanizePercentage }} of the requests fail.
          runbook: docs/operate/runbooks/requests-fail.md

  # Each node reports on its whole region. The minimum ignores one that is cut off.
  - name: tombolo-placement
    rules:
      - alert: TomboloReplicasMissing
        expr: |
          min by (cluster, region) (tombolo_shards_missing_replicas) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: In {{ $labels.region }}, {{ $value }} shards have too few replicas.
          runbook: docs/operate/runbooks/placement.md

      - alert: TomboloMovesBlocked
        expr: |
          min by (cluster, region) (tombolo_placement_blocked_moves) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: In {{ $labels.region }}, {{ $value }} replicas must move, and cannot.
          runbook: docs/operate/runbooks/placement.md

      - alert: TomboloMovesPaused
        expr: |
          min by (cluster, region) (tombolo_placement_problem{code="MOVES_PAUSED"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Placement in {{ $labels.region }} has been paused for over an hour.
          runbook: docs/operate/runbooks/placement.md

      - alert: TomboloZoneMissing
        expr: |
          min by (cluster, region) (tombolo_placement_problem{code="ZONE_MISSING"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Region {{ $labels.region }} ignores zones, because a node has none.
          runbook: docs/operate/runbooks/scale-out.md

      - alert: TomboloZoneMajority
        expr: |
          min by (cluster, region) (tombolo_placement_problem{code="ZONE_MAJORITY"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The loss of one zone would stop shards in {{ $labels.region }}.
          runbook: docs/operate/runbooks/scale-out.md

      - alert: TomboloZonesUnequal
        expr: |
          min by (cluster, region) (tombolo_placement_problem{code="ZONES_UNEQUAL"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: A zone of {{ $labels.region }} has too few nodes for its share of the data.
          runbook: docs/operate/runbooks/scale-out.md

      - alert: TomboloFewShards
        expr: |
          min by (cluster, region) (tombolo_placement_problem{code="FEW_SHARDS"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Region {{ $labels.region }} has fewer than two shards for each node.
          runbook: docs/operate/runbooks/split.md

      - alert: TomboloSplitStalled
        expr: |
          min by (cluster, region) (tombolo_split_idle_seconds) >= 600
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The split of region {{ $labels.region }} has made no progress for ten minutes.
          runbook: docs/operate/runbooks/split.md

  - name: tombolo-replication
    rules:
      - alert: TomboloLinkDown
        expr: |
          sum by (cluster, region, peer_region) (tombolo_links{phase=~"connecting|blocked"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: Region {{ $labels.region }} cannot pull changes from {{ $labels.peer_region }}.
          runbook: docs/operate/runbooks/link-down.md

      - alert: TomboloLinkPaused
        expr: |
          sum by (cluster, region, peer_region) (tombolo_links{phase="paused"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The link from {{ $labels.peer_region }} to {{ $labels.region }} has been paused for over an hour.
          runbook: docs/operate/runbooks/link-down.md

      # Raise this threshold and the next if a policy has a replication interval of over a minute.
      - alert: TomboloReplicationLagging
        expr: |
          max by (cluster, region, peer_region) (tombolo_replication_lag_seconds) > 120
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Region {{ $labels.peer_region }} is {{ $value | humanizeDuration }} behind the writes of {{ $labels.region }}.
          runbook: docs/operate/runbooks/replication-lag.md

      - alert: TomboloWritesAtRisk
        expr: |
          max by (cluster, region) (tombolo_at_risk_age_seconds) > 300
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Writes of the last {{ $value | humanizeDuration }} exist only in {{ $labels.region }}.
          runbook: docs/operate/runbooks/replication-lag.md

      # The other regions have no links and no lag for a fenced region, so no alert about replication covers it.
      - alert: TomboloRegionFenced
        expr: |
          max by (cluster, member) (tombolo_region_membership{state="fenced"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Region {{ $labels.member }} is fenced, and has no copy of new writes.
          runbook: docs/operate/runbooks/membership.md

      - alert: TomboloSingleCopy
        expr: |
          max by (cluster, region) (tombolo_single_copy_namespaces) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Since a fence, {{ $labels.region }} has the only copy of new writes to {{ $value }} namespaces.
          runbook: docs/operate/runbooks/membership.md

      - alert: TomboloRegionRegressed
        expr: |
          max by (cluster, member) (tombolo_region_membership{state="regressed"}) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Region {{ $labels.member }} has lost writes that other regions have, and refuses new ones.
          runbook: docs/operate/runbooks/membership.md

      - alert: TomboloChangeLogFilling
        expr: |
          max by (cluster, region, namespace) (tombolo_change_log_used_ratio) > 0.75
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The change log of {{ $labels.namespace }} in {{ $labels.region }} is {{ $value | humanizePercentage }} full; a region will need a repair.
          runbook: docs/operate/runbooks/change-log.md

      - alert: TomboloRepairsFailing
        expr: |
          sum by (cluster, region, peer_region) (increase(tombolo_repairs_total{result="failed"}[15m])) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Repairs and comparisons from {{ $labels.peer_region }} to {{ $labels.region }} keep failing.
          runbook: docs/operate/runbooks/change-log.md

      - alert: TomboloTombstonesBlocked
        expr: |
          sum by (cluster, region, peer_region) (tombolo_tombstones_blocked) > 100000
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Region {{ $labels.region }} keeps {{ $value | humanize }} tombstones for {{ $labels.peer_region }}.
          runbook: docs/operate/runbooks/tombstones.md

  # Every region records the same conflicts, so these take the maximum over regions.
  - name: tombolo-conflicts
    rules:
      - alert: TomboloConflictsFrequent
        expr: |
          max by (cluster) (sum by (cluster, region) (rate(tombolo_conflicts_total[10m]))) > 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Conflicts drop {{ $value | humanize }} values per second.
          runbook: docs/operate/runbooks/conflicts.md

      - alert: TomboloConflictsUnsettled
        expr: |
          max by (cluster, namespace) (sum by (cluster, region, namespace) (tombolo_open_conflicts)) > 1000
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Namespace {{ $labels.namespace }} has {{ $value | humanize }} keys with several values.
          runbook: docs/operate/runbooks/conflicts.md

      - alert: TomboloMergeFunctionFailing
        expr: |
          sum by (cluster, region) (tombolo_merge_failing_conflicts) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Merge functions fail on {{ $value | humanize }} overdue conflicts in {{ $labels.region }}.
          runbook: docs/operate/runbooks/conflicts.md

      - alert: TomboloLedgerFull
        expr: |
          sum by (cluster, region) (increase(tombolo_ledger_forgotten_total{reason="size"}[1h])) > 0
        labels: { severity: warning }
        annotations:
          summary: The ledger in {{ $labels.region }} is full, and drops lost values before their retention ends.
          runbook: docs/operate/runbooks/conflicts.md

  - name: tombolo-storage
    rules:
      - alert: TomboloDiskFull
        expr: |
          max by (cluster, region, node) (tombolo_disk_short) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The disk of {{ $labels.node }} in {{ $labels.region }} is nearly full, so it cannot store writes.
          runbook: docs/operate/runbooks/disk-full.md

      - alert: TomboloDiskFilling
        expr: |
          min by (cluster, region, node) (predict_linear(tombolo_disk_free_bytes[6h], 24 * 3600)) < 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: At its present rate, the disk of {{ $labels.node }} in {{ $labels.region }} is full within a day.
          runbook: docs/operate/runbooks/disk-full.md

      - alert: TomboloQuotaNearlyUsed
        expr: |
          max by (cluster, region, namespace, quota) (tombolo_quota_used_ratio) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Namespace {{ $labels.namespace }} has nearly used up its quota of {{ $labels.quota }} in {{ $labels.region }}.
          runbook: docs/operate/quotas.md

      - alert: TomboloDiskSlow
        expr: |
          histogram_quantile(0.99,
            sum by (cluster, region, node, le) (rate(tombolo_raft_log_sync_duration_seconds_bucket[5m]))
          ) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: One in 100 log syncs of {{ $labels.node }} in {{ $labels.region }} takes {{ $value | humanizeDuration }} or more.
          runbook: docs/operate/runbooks/disk-slow.md

      - alert: TomboloDataDamaged
        expr: |
          sum by (cluster, region, node) (tombolo_damage_reports) > 0
          or sum by (cluster, region, node) (increase(tombolo_scrub_damaged_total[1h])) > 0
          or sum by (cluster, region, node) (tombolo_raft_log_damaged_total and time() - process_start_time_seconds < 3600) > 0
          or sum by (cluster, region, node) (increase(tombolo_repairs_total{result="damage"}[1h])) > 0
        labels: { severity: critical }
        annotations:
          summary: Node {{ $labels.node }} in {{ $labels.region }} has found damaged data.
          runbook: docs/operate/runbooks/damage.md

      # One region's backup suffices. A namespace that only some regions hold needs a backup of one of them.
      # Only one node reports a backup, so the range bridges its missed scrapes.
      - alert: TomboloBackupTooOld
        expr: |
          (
            count by (cluster) (tombolo_build_info)
            unless min by (cluster) (last_over_time(tombolo_backup_age_seconds[10m])) <= 36 * 3600
          )
          or on (cluster) min by (cluster, namespace) (tombolo_backup_namespace_age_seconds) > 36 * 3600
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: No region has a backup{{ with $labels.namespace }} of namespace {{ . }}{{ end }} from the last 36 hours.
          runbook: docs/operate/runbooks/backup-old.md

      # A follower reports every 30 seconds, or every four minutes while nothing changes. This fires after five minutes.
      - alert: TomboloBackupFollowLagging
        expr: |
          min by (cluster, region) (tombolo_backup_follow_lag_seconds) > 180
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The continuous backup of {{ $labels.region }} is {{ $value | humanizeDuration }} behind.
          runbook: docs/operate/runbooks/backup-follow.md

      # The difference does not grow while the follower itself is stopped.
      - alert: TomboloBackupRestorableLagging
        expr: |
          min by (cluster, region) (tombolo_backup_restorable_age_seconds - tombolo_backup_follow_lag_seconds) > 600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The continuous backup of {{ $labels.region }} lacks writes of another region, so recent times cannot be restored.
          runbook: docs/operate/runbooks/backup-follow.md

  - name: tombolo-clocks
    rules:
      # The threshold is a tenth of the default of clock.max_offset.
      - alert: TomboloClockOffset
        expr: |
          min by (cluster, region, peer_node) (abs(tombolo_clock_offset_seconds)) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The clock of node {{ $labels.peer_node }} in {{ $labels.region }} is off by {{ $value | humanizeDuration }}.
          runbook: docs/operate/runbooks/clock.md

      - alert: TomboloRegionClockAhead
        expr: |
          max by (cluster, region, peer_region) (tombolo_hlc_ahead_seconds) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The clocks of {{ $labels.peer_region }} are {{ $value | humanizeDuration }} ahead of those of {{ $labels.region }}.
          runbook: docs/operate/runbooks/clock.md

  - name: tombolo-security
    rules:
      - alert: TomboloCertificateExpiring
        expr: |
          min by (cluster, region, node) (tombolo_tls_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The certificate of {{ $labels.node }} in {{ $labels.region }} expires within 14 days.
          runbook: docs/operate/runbooks/certificate.md

      - alert: TomboloCertificateNotLoaded
        expr: |
          sum by (cluster, region, node) (increase(tombolo_tls_failed_reloads_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node }} in {{ $labels.region }} cannot load its changed certificates.
          runbook: docs/operate/runbooks/certificate.md

      - alert: TomboloMasterKeyUnavailable
        expr: |
          max by (cluster, region, node) (tombolo_encryption_master_key_unavailable) > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: Node {{ $labels.node }} in {{ $labels.region }} cannot get its master key, and would not start again.
          runbook: docs/operate/runbooks/encryption.md

      - alert: TomboloKeyRenewalSlow
        expr: |
          max by (cluster, region, node) (tombolo_encryption_data_keys) > 1
        for: 24h
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node }} in {{ $labels.region }} has been renewing its data keys for a day.
          runbook: docs/operate/runbooks/encryption.md

      - alert: TomboloTaskFailing
        expr: |
          max by (cluster, region, node, task) (tombolo_task_failing) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The background task "{{ $labels.task }}" of {{ $labels.node }} in {{ $labels.region }} keeps failing.
          runbook: docs/operate/runbooks/task-failing.md

      - alert: TomboloAuditLogFailing
        expr: |
          sum by (cluster, region, node) (increase(tombolo_audit_failures_total[15m])) > 0
          or sum by (cluster, region, node) (increase(tombolo_audit_lost_total[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: The audit log of {{ $labels.node }} in {{ $labels.region }} misses events, or cannot be written.
          runbook: docs/operate/runbooks/audit-log.md

      - alert: TomboloResidencyRefusals
        expr: |
          sum by (cluster, region) (increase(tombolo_residency_refusals_total[1h])) > 0
        labels: { severity: critical }
        annotations:
          summary: Region {{ $labels.region }} has refused a request or data that a namespace's policy forbids.
          runbook: docs/operate/runbooks/residency.md
