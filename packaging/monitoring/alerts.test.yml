# Unit tests of alerts.yml: promtool test rules alerts.test.yml
#
# Each test has series that must raise its alert, and similar ones that must not. It lists all alerts
# that fire, shortly before the alert is due and afterwards. A value stands for one minute.
rule_files:
  - alerts.yml

tests:
  - name: a node is down, another restarts, and another job is down
    interval: 1m
    input_series:
      - { series: 'up{region="us", node="us-1", job="tombolo"}', values: 0x10 }
      - { series: 'up{region="us", node="us-2", job="tombolo"}', values: 1 0 0 1x7 }
      - { series: 'up{region="us", node="us-3", job="tombolo"}', values: 1x10 }
      - { series: 'up{region="us", node="web", job="web"}', values: 0x10 }
    promql_expr_test:
      - { expr: &firing 'max without (alertstate, severity) (ALERTS{alertstate="firing"})', eval_time: 4m, exp_samples: [] }
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="TomboloNodeDown", region="us", node="us-1"}', value: 1 }

  - name: a region is down, and its nodes raise no alerts of their own
    interval: 1m
    input_series:
      - { series: 'up{region="us", node="us-1", job="tombolo"}', values: 0x10 }
      - { series: 'up{region="us", node="us-2", job="tombolo"}', values: 0x10 }
      - { series: 'up{region="eu", node="eu-1", job="tombolo"}', values: 1x10 }
    promql_expr_test:
      - { expr: *firing, eval_time: 1m, exp_samples: [] }
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="TomboloRegionDown", region="us"}', value: 1 }

  - name: clusters with the same regions stay apart
    interval: 1m
    input_series:
      - { series: 'up{cluster="a", region="us", node="us-1", job="tombolo"}', values: 0x10 }
      - { series: 'up{cluster="b", region="us", node="us-1", job="tombolo"}', values: 1x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="TomboloRegionDown", cluster="a", region="us"}', value: 1 }

  - name: a shard has no leader, while elsewhere only a former leader is cut off
    interval: 1m
    input_series:
      - { series: 'tombolo_raft_has_quorum{region="eu", node="eu-1", shard="0"}', values: 0x5 }
      - { series: 'tombolo_raft_has_quorum{region="eu", node="eu-1", shard="1"}', values: 1x5 }
      - { series: 'tombolo_raft_has_quorum{region="us", node="us-1", shard="0"}', values: 0x5 }
      - { series: 'tombolo_raft_is_leader{region="us", node="us-1", shard="0"}', values: 1x5 }
      - { series: 'tombolo_raft_has_quorum{region="us", node="us-2", shard="0"}', values: 1x5 }
      - { series: 'tombolo_raft_is_leader{region="us", node="us-2", shard="0"}', values: 1x5 }
    promql_expr_test:
      - { expr: *firing, eval_time: 0m, exp_samples: [] }
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="TomboloNoQuorum", region="eu"}', value: 1 }

  - name: a leader reaches only a minority, until the others return
    interval: 1m
    input_series:
      - { series: 'tombolo_raft_has_quorum{region="us", node="us-1", shard="0"}', values: 0x3 1 }
      - { series: 'tombolo_raft_is_leader{region="us", node="us-1", shard="0"}', values: 1x4 }
      - { series: 'tombolo_raft_has_quorum{region="us", node="us-2", shard="0"}', values: 1x4 }
      - { series: 'tombolo_raft_is_leader{region="us", node="us-2", shard="0"}', values: 0x4 }
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="TomboloNoQuorum", region="us"}', value: 1 }
      - { expr: *firing, eval_time: 4m, exp_samples: [] }

  - name: leaders keep changing, while elsewhere three replicas count the same few changes
    interval: 1m
    input_series:
      - { series: 'tombolo_raft_leader_changes_total{region="eu", node="eu-1", shard="0"}', values: 0+1x30 }
      - { series: 'tombolo_raft_leader_changes_total{region="us", node="us-1", shard="0"}', values: 0+0.5x30 }
      - { series: 'tombolo_raft_leader_changes_total{region="us", node="us-2", shard="0"}', values: 0+0.5x30 }
      - { series: 'tombolo_raft_leader_changes_total{region="us", node="us-3", shard="0"}', values: 0+0.5x30 }
    promql_expr_test:
      - { expr: *firing, eval_time: 10m, exp_samples: [] }
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="TomboloLeadersUnstable", region="eu"}', value: 1 }

  - name: requests fail, while elsewhere clients make mistakes and are redirected
    interval: 1m
    input_series:
      - { series: 'tombolo_rpc_requests_total{region="us", node="us-1", code="OK"}', values: 0+900x20 }
      - { series: 'tombolo_rpc_requests_total{region="us", node="us-1", code="UNAVAILABLE", reason="NO_QUORUM"}', values: 0+100x20 }
      - { series: 'tombolo_rpc_requests_total{region="eu", node="eu-1", code="OK"}', values: 0+900x20 }
      - { series: 'tombolo_rpc_requests_total{region="eu", node="eu-1", code="INVALID_ARGUMENT", reason="KEY_EMPTY"}', values: 0+500x20 }
      - { series: 'tombolo_rpc_requests_total{region="eu", node="eu-1", code="UNAVAILABLE", reason="NOT_LEADER"}', values: 0+500x20 }
      - { series: 'tombolo_rpc_requests_total{region="eu", node="eu-1", code="INTERNAL", reason="INTERNAL"}', values: 0+10x20 }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="TomboloRequestsFailing", region="us"}', value: 1 }

  - name: a fenced region refuses writes
    interval: 1m
    input_series:
      - { series: 'tombolo_rpc_requests_total{region="us", node="us-1", code="OK"}', values: 0+900x20 }
      - { series: 'tombolo_rpc_requests_total{region="us", node="us-1", code="FAILED_PRECONDITION", reason="REGION_FENCED"}', values: 0+100x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="TomboloRequestsFailing", region="us"}', value: 1 }

  - name: a link is down across a change of leader, and others repair or reconnect
    interval: 1m
    input_series:
      - { series: 'tombolo_links{region="us", node="us-1", peer_region="eu", phase="blocked"}', values: 3 3 0x3 }
      - { series: 'tombolo_links{region="us", node="us-2", peer_region="eu", phase="connecting"}', values: 0 0 3x3 }
      - { series: 'tombolo_links{region="eu", node="eu-1", peer_region="us", phase="repairing"}', values: 3x5 }
      - { series: 'tombolo_links{region="eu", node="eu-1", peer_region="ap", phase="connecting"}', values: 0 3 0x3 }
    promql_expr_test:
      - { expr: *firing, eval_time: 1m, exp_samples: [] }
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="TomboloLinkDown", region="us", peer_region="eu"}', value: 1 }

  - name: a link stays paused, and another is resumed
    interval: 1m
    input_series:
      - { series: 'tombolo_links{region="us", node="us-1", peer_region="eu", phase="paused"}', values: 3x70 }
      - { series: 'tombolo_links{region="eu", node="eu-1", peer_region="us", phase="paused"}', values: 3x30 0x39 }
    promql_expr_test:
      - { expr: *firing, eval_time: 59m, exp_samples: [] }
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="TomboloLinkPaused", region="us", peer_region="eu"}', value: 1 }

  - name: a region falls behind, and another gets changes once a minute
    interval: 1m
    input_series:
      - { series: 'tombolo_replication_lag_seconds{region="us", node="us-1", peer_region="eu"}', values: 0+60x10 }
      - { series: 'tombolo_replication_lag_seconds{region="us", node="us-1", peer_region="ap"}', values: 60x10 }
      - { series: 'tombolo_replication_lag_seconds{region="us", node="us-2", peer_region="ap"}', values: 60x10 }
      - { series: 'tombolo_replication_lag_seconds{region="us", node="us-3", peer_region="ap"}', values: 60x10 }
    promql_expr_test:
      - { expr: *firing, eval_time: 7m, exp_samples: [] }
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="TomboloReplicationLagging", region="us", peer_region="eu"}', value: 1 }

  - name: writes stay in one region, while elsewhere a new leader has not heard from others yet
    interval: 1m
    input_series:
      - { series: 'tombolo_at_risk_age_seconds{region="us", node="us-1", namespace="carts"}', values: 0+60x10 }
      - { series: 'tombolo_at_risk_age_seconds{region="eu", node="eu-1", namespace="carts"}', values: 0x8 86400 0 }
    promql_expr_test:
      - { expr: *firing, eval_time: 7m, exp_samples: [] }
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="TomboloWritesAtRisk", region="us"}', value: 1 }

  - name: a region is fenced without knowing it, one has regressed, and one was removed
    interval: 1m
    input_series:
      - { series: 'tombolo_region_membership{region="us", node="us-1", member="eu", state="fenced"}', values: 1x10 }
      - { series: 'tombolo_region_membership{region="eu", node="eu-1", member="eu", state="fenced"}', values: 0x10 }
      - { series: 'tombolo_region_membership{region="ap", node="ap-1", member="ap", state="regressed"}', values: 0x3 1x6 }
      - { series: 'tombolo_region_membership{region="us", node="us-1", member="sa", state="removed"}', values: 1x10 }
      - { series: 'tombolo_single_copy_namespaces{region="us", node="us-1"}', values: 2x10 }
      - { series: 'tombolo_single_copy_namespaces{region="eu", node="eu-1"}', values: 0x10 }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="TomboloRegionFenced", member="eu"}', value: 1 }
          - { labels: '{alertname="TomboloSingleCopy", region="us"}', value: 1 }
          - { labels: '{alertname="TomboloRegionRegressed", member="ap"}', value: 1 }

  - name: a change log fills, and those of other shards are half full
    interval: 1m
    input_series:
      - { series: 'tombolo_change_log_used_ratio{region="us", node="us-1", namespace="carts"}', values: 0.8x10 }
      - { series: 'tombolo_change_log_used_ratio{region="us", node="us-1", namespace="logs"}', values: 0.5x10 }
      - { series: 'tombolo_change_log_used_ratio{region="us", node="us-2", namespace="logs"}', values: 0.5x10 }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="TomboloChangeLogFilling", region="us", namespace="carts"}', value: 1 }

  - name: repairs keep failing, while elsewhere a few have failed once
    interval: 1m
    input_series:
      - { series: 'tombolo_repairs_total{region="us", node="us-1", peer_region="eu", result="failed"}', values: 0+1x70 }
      - { series: 'tombolo_repairs_total{region="eu", node="eu-1", peer_region="us", result="failed"}', values: 0 9x69 }
      - { series: 'tombolo_repairs_total{region="eu", node="eu-1", peer_region="us", result="equal"}', values: 0+1x70 }
    promql_expr_test:
      - { expr: *firing, eval_time: 59m, exp_samples: [] }
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="TomboloRepairsFailing", region="us", peer_region="eu"}', value: 1 }

  - name: tombstones of several leaders wait for a region
    interval: 1m
    input_series:
      - { series: 'tombolo_tombstones_blocked{region="us", node="us-1", peer_region="eu"}', values: 60000x70 }
      - { series: 'tombolo_tombstones_blocked{region="us", node="us-2", peer_region="eu"}', values: 60000x70 }
      - { series: 'tombolo_tombstones_blocked{region="us", node="us-1", peer_region="ap"}', values: 60000x70 }
    promql_expr_test:
      - { expr: *firing, eval_time: 59m, exp_samples: [] }
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="TomboloTombstonesBlocked", region="us", peer_region="eu"}', value: 1 }

  - name: conflicts are frequent, while in another cluster two regions count the same few
    interval: 1m
    input_series:
      - { series: 'tombolo_conflicts_total{cluster="a", region="us", node="us-1", winner_region="us", loser_region="eu"}', values: 0+120x45 }
      - { series: 'tombolo_conflicts_total{cluster="b", region="us", node="us-1", winner_region="us", loser_region="eu"}', values: 0+45x45 }
      - { series: 'tombolo_conflicts_total{cluster="b", region="eu", node="eu-1", winner_region="us", loser_region="eu"}', values: 0+45x45 }
    promql_expr_test:
      - { expr: *firing, eval_time: 29m, exp_samples: [] }
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="TomboloConflictsFrequent", cluster="a"}', value: 1 }

  - name: many conflicts stay open, and two regions count the same fewer ones
    interval: 1m
    input_series:
      - { series: 'tombolo_open_conflicts{region="us", node="us-1", namespace="carts"}', values: 600x70 }
      - { series: 'tombolo_open_conflicts{region="us", node="us-2", namespace="carts"}', values: 600x70 }
      - { series: 'tombolo_open_conflicts{region="us", node="us-1", namespace="notes"}', values: 600x70 }
      - { series: 'tombolo_open_conflicts{region="eu", node="eu-1", namespace="notes"}', values: 600x70 }
    promql_expr_test:
      - { expr: *firing, eval_time: 59m, exp_samples: [] }
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="TomboloConflictsUnsettled", namespace="carts"}', value: 1 }

  - name: a ledger drops conflicts for their size, and another for their age
    interval: 1m
    input_series:
      - { series: 'tombolo_ledger_forgotten_total{region="us", node="us-1", reason="size"}', values: 0 0 5x70 }
      - { series: 'tombolo_ledger_forgotten_total{region="eu", node="eu-1", reason="age"}', values: 0+5x70 }
    promql_expr_test:
      - { expr: *firing, eval_time: 1m, exp_samples: [] }
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="TomboloLedgerFull", region="us"}', value: 1 }
      - { expr: *firing, eval_time: 70m, exp_samples: [] }

  - name: a disk is full
    interval: 1m
    input_series:
      - { series: 'tombolo_disk_short{region="us", node="us-1"}', values: 1x5 }
      - { series: 'tombolo_disk_short{region="us", node="us-2"}', values: 0x5 }
    promql_expr_test:
      - { expr: *firing, eval_time: 0m, exp_samples: [] }
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="TomboloDiskFull", region="us", node="us-1"}', value: 1 }

  - name: a disk fills within a day, and another within a week
    interval: 1m
    input_series:
      - { series: 'tombolo_disk_free_bytes{region="us", node="us-1"}', values: 10000-10x70 }
      - { series: 'tombolo_disk_free_bytes{region="us", node="us-2"}', values: 10000-1x70 }
    promql_expr_test:
      - { expr: *firing, eval_time: 59m, exp_samples: [] }
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="TomboloDiskFilling", region="us", node="us-1"}', value: 1 }

  - name: a tenth of the syncs is slow, and elsewhere one in a thousand
    interval: 1m
    input_series:
      - { series: 'tombolo_raft_log_sync_duration_seconds_bucket{region="us", node="us-1", le="0.01"}', values: 0+900x20 }
      - { series: 'tombolo_raft_log_sync_duration_seconds_bucket{region="us", node="us-1", le="0.25"}', values: 0+900x20 }
      - { series: 'tombolo_raft_log_sync_duration_seconds_bucket{region="us", node="us-1", le="1.0"}', values: 0+1000x20 }
      - { series: 'tombolo_raft_log_sync_duration_seconds_bucket{region="us", node="us-1", le="+Inf"}', values: 0+1000x20 }
      - { series: 'tombolo_raft_log_sync_duration_seconds_bucket{region="us", node="us-2", le="0.01"}', values: 0+999x20 }
      - { series: 'tombolo_raft_log_sync_duration_seconds_bucket{region="us", node="us-2", le="0.25"}', values: 0+999x20 }
      - { series: 'tombolo_raft_log_sync_duration_seconds_bucket{region="us", node="us-2", le="1.0"}', values: 0+1000x20 }
      - { series: 'tombolo_raft_log_sync_duration_seconds_bucket{region="us", node="us-2", le="+Inf"}', values: 0+1000x20 }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="TomboloDiskSlow", region="us", node="us-1"}', value: 1 }

  - name: scrubbing and a comparison find damage
    interval: 1m
    input_series:
      - { series: 'tombolo_scrub_damaged_total{region="us", node="us-1"}', values: 0 0 1x5 }
      - { series: 'tombolo_scrub_damaged_total{region="us", node="us-2"}', values: 0x7 }
      - { series: 'tombolo_damage_reports{region="eu", node="eu-2"}', values: 0 0 1x5 }
      - { series: 'tombolo_raft_log_damaged_total{region="us", node="us-3"}', values: _ _ 1x5 }
      - { series: 'process_start_time_seconds{region="us", node="us-3"}', values: _ _ 100x5 }
      - { series: 'tombolo_raft_log_damaged_total{region="us", node="us-4"}', values: 1x7 }
      - { series: 'process_start_time_seconds{region="us", node="us-4"}', values: -4000x7 }
      - { series: 'tombolo_repairs_total{region="eu", node="eu-1", peer_region="us", result="damage"}', values: 0 0 1x5 }
      - { series: 'tombolo_repairs_total{region="us", node="us-2", peer_region="eu", result="caught_up"}', values: 0+1x7 }
    promql_expr_test:
      - { expr: *firing, eval_time: 1m, exp_samples: [] }
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="TomboloDataDamaged", region="us", node="us-1"}', value: 1 }
          - { labels: '{alertname="TomboloDataDamaged", region="us", node="us-3"}', value: 1 }
          - { labels: '{alertname="TomboloDataDamaged", region="eu", node="eu-1"}', value: 1 }
          - { labels: '{alertname="TomboloDataDamaged", region="eu", node="eu-2"}', value: 1 }

  - name: a merge function keeps failing in one region, and is corrected in another
    interval: 1m
    input_series:
      - { series: 'tombolo_merge_failing_conflicts{region="us", node="us-1"}', values: 2x20 }
      - { series: 'tombolo_merge_failing_conflicts{region="eu", node="eu-1"}', values: 2x5 0x14 }
    promql_expr_test:
      - { expr: *firing, eval_time: 14m, exp_samples: [] }
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - { labels: '{alertname="TomboloMergeFunctionFailing", region="us"}', value: 1 }

  - name: one quota is nearly used up, and a restarted node has not counted its data yet
    interval: 1m
    input_series:
      - { series: 'tombolo_quota_used_ratio{region="us", node="us-1", namespace="a", quota="bytes"}', values: 0.95x10 }
      - { series: 'tombolo_quota_used_ratio{region="us", node="us-2", namespace="a", quota="bytes"}', values: 0x10 }
      - { series: 'tombolo_quota_used_ratio{region="us", node="us-1", namespace="a", quota="keys"}', values: 0.5x10 }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="TomboloQuotaNearlyUsed", region="us", namespace="a", quota="bytes"}', value: 1 }

  - name: backups are old or missing, and one region of a third cluster has a new one
    interval: 1m
    input_series:
      - { series: 'tombolo_build_info{cluster="a", region="us", node="us-1"}', values: 1x70 }
      - { series: 'tombolo_build_info{cluster="b", region="us", node="us-1"}', values: 1x70 }
      - { series: 'tombolo_build_info{cluster="c", region="us", node="us-1"}', values: 1x70 }
      - { series: 'tombolo_backup_age_seconds{cluster="a", region="us", node="us-1"}', values: 200000x70 }
      - { series: 'tombolo_backup_age_seconds{cluster="c", region="us", node="us-1"}', values: 200000x70 }
      - { series: 'tombolo_backup_age_seconds{cluster="c", region="eu", node="eu-1"}', values: 3600x70 }
    promql_expr_test:
      - { expr: *firing, eval_time: 59m, exp_samples: [] }
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="TomboloBackupTooOld", cluster="a"}', value: 1 }
          - { labels: '{alertname="TomboloBackupTooOld", cluster="b"}', value: 1 }

  - name: only another region than the holder of a namespace makes backups
    interval: 1m
    input_series:
      - { series: 'tombolo_build_info{cluster="a", region="us", node="us-1"}', values: 1x70 }
      - { series: 'tombolo_backup_age_seconds{cluster="a", region="us", node="us-1"}', values: 3600x70 }
      - { series: 'tombolo_backup_namespace_age_seconds{cluster="a", node="us-1", namespace="orders"}', values: 200000x70 }
      - { series: 'tombolo_backup_namespace_age_seconds{cluster="a", node="us-1", namespace="taxes"}', values: 3600x70 }
    promql_expr_test:
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="TomboloBackupTooOld", cluster="a", namespace="orders"}', value: 1 }

  - name: the node that reports a new backup misses two scrapes
    interval: 1m
    input_series:
      - { series: 'tombolo_build_info{cluster="a", region="us", node="us-1"}', values: 1x20 }
      - { series: 'tombolo_backup_age_seconds{cluster="a", region="us", node="us-2"}', values: 3600x10 stale _ 3600x7 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="TomboloBackupTooOld"}', eval_time: 12m, exp_samples: [] }

  - name: a follower has stopped, another restarts, and one node has missed its reports
    interval: 1m
    input_series:
      - { series: 'tombolo_backup_follow_lag_seconds{region="us", node="us-1"}', values: 20+60x30 }
      - { series: 'tombolo_backup_restorable_age_seconds{region="us", node="us-1"}', values: 25+60x30 }
      - { series: 'tombolo_backup_follow_lag_seconds{region="eu", node="eu-1"}', values: 20+60x3 20x26 }
      - { series: 'tombolo_backup_follow_lag_seconds{region="eu", node="eu-2"}', values: 20+60x30 }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - expr: *firing
        eval_time: 5m
        exp_samples: &stopped
          - { labels: '{alertname="TomboloBackupFollowLagging", region="us"}', value: 1 }
      - { expr: *firing, eval_time: 30m, exp_samples: *stopped }

  - name: two followers wait for another region, one of them only briefly
    interval: 1m
    input_series:
      - { series: 'tombolo_backup_follow_lag_seconds{region="us", node="us-1"}', values: 20x20 }
      - { series: 'tombolo_backup_restorable_age_seconds{region="us", node="us-1"}', values: 25+60x20 }
      - { series: 'tombolo_backup_follow_lag_seconds{region="eu", node="eu-1"}', values: 20x20 }
      - { series: 'tombolo_backup_restorable_age_seconds{region="eu", node="eu-1"}', values: 25+60x12 25x7 }
    promql_expr_test:
      - { expr: *firing, eval_time: 14m, exp_samples: [] }
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="TomboloBackupRestorableLagging", region="us"}', value: 1 }

  - name: a clock is behind, and only one node doubts another
    interval: 1m
    input_series:
      - { series: 'tombolo_clock_offset_seconds{region="us", node="us-1", peer_node="3"}', values: -0.2x15 }
      - { series: 'tombolo_clock_offset_seconds{region="us", node="us-2", peer_node="3"}', values: -0.2x15 }
      - { series: 'tombolo_clock_offset_seconds{region="us", node="us-1", peer_node="2"}', values: 0.06x15 }
      - { series: 'tombolo_clock_offset_seconds{region="us", node="us-2", peer_node="2"}', values: 0.001x15 }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - { labels: '{alertname="TomboloClockOffset", region="us", peer_node="3"}', value: 1 }

  - name: the clocks of a region are ahead
    interval: 1m
    input_series:
      - { series: 'tombolo_hlc_ahead_seconds{region="us", node="us-1", peer_region="eu"}', values: 30x10 }
      - { series: 'tombolo_hlc_ahead_seconds{region="eu", node="eu-1", peer_region="us"}', values: 0x10 }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="TomboloRegionClockAhead", region="us", peer_region="eu"}', value: 1 }

  - name: a certificate expires in 10 days, and another in 20
    interval: 1m
    input_series:
      - { series: 'tombolo_tls_certificate_expiry_timestamp_seconds{region="us", node="us-1"}', values: 864000x15 }
      - { series: 'tombolo_tls_certificate_expiry_timestamp_seconds{region="us", node="us-2"}', values: 1728000x15 }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - { labels: '{alertname="TomboloCertificateExpiring", region="us", node="us-1"}', value: 1 }

  - name: certificates cannot be loaded, and elsewhere a key arrives a minute after its certificate
    interval: 1m
    input_series:
      - { series: 'tombolo_tls_failed_reloads_total{region="us", node="us-1"}', values: 0+2x15 }
      - { series: 'tombolo_tls_failed_reloads_total{region="us", node="us-2"}', values: 0 2x14 }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="TomboloCertificateNotLoaded", region="us", node="us-1"}', value: 1 }

  - name: a master key is gone, and elsewhere a key service fails for a moment
    interval: 1m
    input_series:
      - { series: 'tombolo_encryption_master_key_unavailable{region="us", node="us-1"}', values: 1x15 }
      - { series: 'tombolo_encryption_master_key_unavailable{region="us", node="us-2"}', values: 1x5 0x9 }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - { labels: '{alertname="TomboloMasterKeyUnavailable", region="us", node="us-1"}', value: 1 }

  - name: one renewal of data keys ends, and another does not
    interval: 4m
    input_series:
      - { series: 'tombolo_encryption_data_keys{region="us", node="us-1"}', values: 2x370 }
      - { series: 'tombolo_encryption_data_keys{region="us", node="us-2"}', values: 2x300 1x69 }
    promql_expr_test:
      - { expr: *firing, eval_time: 23h, exp_samples: [] }
      - expr: *firing
        eval_time: 24h5m
        exp_samples:
          - { labels: '{alertname="TomboloKeyRenewalSlow", region="us", node="us-1"}', value: 1 }

  - name: commits wait briefly for one shard, and long for another
    interval: 1m
    input_series:
      - { series: 'tombolo_commit_stuck_seconds{region="us", node="us-1", shard="1"}', values: 12 0x3 }
      - { series: 'tombolo_commit_stuck_seconds{region="us", node="us-1", shard="3"}', values: 12+60x3 }
      - { series: 'tombolo_commit_stuck_seconds{region="us", node="us-2", shard="3"}', values: 0x3 }
    promql_expr_test:
      - { expr: *firing, eval_time: 0m, exp_samples: [] }
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="TomboloCommitsStuck", region="us", shard="3"}', value: 1 }

  - name: one task recovers, and another keeps failing
    interval: 1m
    input_series:
      - { series: 'tombolo_task_failing{region="us", node="us-1", task="cleanup"}', values: 1x7 }
      - { series: 'tombolo_task_failing{region="us", node="us-1", task="disk"}', values: 1x3 0x3 }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="TomboloTaskFailing", region="us", node="us-1", task="cleanup"}', value: 1 }

  - name: an audit log fails, and another loses events
    interval: 1m
    input_series:
      - { series: 'tombolo_audit_failures_total{region="us", node="us-1"}', values: 0 0 1x5 }
      - { series: 'tombolo_audit_lost_total{region="us", node="us-2"}', values: 0 0 9x5 }
      - { series: 'tombolo_audit_lost_total{region="us", node="us-3"}', values: 9x7 }
    promql_expr_test:
      - { expr: *firing, eval_time: 1m, exp_samples: [] }
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="TomboloAuditLogFailing", region="us", node="us-1"}', value: 1 }
          - { labels: '{alertname="TomboloAuditLogFailing", region="us", node="us-2"}', value: 1 }

  - name: a region refuses forbidden data
    interval: 1m
    input_series:
      - { series: 'tombolo_residency_refusals_total{region="us", node="us-1", side="receiver", path="changes"}', values: 0 0 1x5 }
      - { series: 'tombolo_residency_refusals_total{region="eu", node="eu-1", side="receiver", path="changes"}', values: 0x7 }
    promql_expr_test:
      - { expr: *firing, eval_time: 1m, exp_samples: [] }
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="TomboloResidencyRefusals", region="us"}', value: 1 }

  - name: an alert names the regions, the lag and its runbook
    interval: 1m
    input_series:
      - { series: 'tombolo_replication_lag_seconds{region="us", node="us-1", peer_region="eu"}', values: 200x10 }
    alert_rule_test:
      - alertname: TomboloReplicationLagging
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, region: us, peer_region: eu }
            exp_annotations:
              summary: Region eu is 3m 20s behind the writes of us.
              runbook: docs/operate/runbooks/replication-lag.md

  - name: all hosts of a shard are down; elsewhere, only one node thinks so
    interval: 1m
    input_series:
      - { series: 'tombolo_shards_without_leader{region="us", node="us-1"}', values: 1x6 }
      - { series: 'tombolo_shards_without_leader{region="eu", node="eu-1"}', values: 1x6 }
      - { series: 'tombolo_shards_without_leader{region="eu", node="eu-2"}', values: 0x6 }
    promql_expr_test:
      - { expr: *firing, eval_time: 0m, exp_samples: [] }
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="TomboloNoQuorum", region="us"}', value: 1 }

  - name: a shard has too few responding hosts; elsewhere, only one node thinks so
    interval: 1m
    input_series:
      - { series: 'tombolo_shards_missing_replicas{region="us", node="us-1"}', values: 1x35 }
      - { series: 'tombolo_shards_missing_replicas{region="eu", node="eu-1"}', values: 1x35 }
      - { series: 'tombolo_shards_missing_replicas{region="eu", node="eu-2"}', values: 0x35 }
    promql_expr_test:
      - { expr: *firing, eval_time: 29m, exp_samples: [] }
      - expr: *firing
        eval_time: 31m
        exp_samples:
          - { labels: '{alertname="TomboloReplicasMissing", region="us"}', value: 1 }

  - name: a replica must move, and cannot; elsewhere, only one node thinks so
    interval: 1m
    input_series:
      - { series: 'tombolo_placement_blocked_moves{region="us", node="us-1"}', values: 1x20 }
      - { series: 'tombolo_placement_blocked_moves{region="eu", node="eu-1"}', values: 1x20 }
      - { series: 'tombolo_placement_blocked_moves{region="eu", node="eu-2"}', values: 0x20 }
    promql_expr_test:
      - { expr: *firing, eval_time: 14m, exp_samples: [] }
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="TomboloMovesBlocked", region="us"}', value: 1 }

  - name: placement is paused; elsewhere, only one node thinks so
    interval: 1m
    input_series:
      - { series: 'tombolo_placement_problem{code="MOVES_PAUSED", region="us", node="us-1"}', values: 1x65 }
      - { series: 'tombolo_placement_problem{code="MOVES_PAUSED", region="eu", node="eu-1"}', values: 1x65 }
      - { series: 'tombolo_placement_problem{code="MOVES_PAUSED", region="eu", node="eu-2"}', values: 0x65 }
    promql_expr_test:
      - { expr: *firing, eval_time: 59m, exp_samples: [] }
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - { labels: '{alertname="TomboloMovesPaused", region="us"}', value: 1 }

  - name: only some nodes have a zone; elsewhere, only one node thinks so
    interval: 1m
    input_series:
      - { series: 'tombolo_placement_problem{code="ZONE_MISSING", region="us", node="us-1"}', values: 1x65 }
      - { series: 'tombolo_placement_problem{code="ZONE_MISSING", region="eu", node="eu-1"}', values: 1x65 }
      - { series: 'tombolo_placement_problem{code="ZONE_MISSING", region="eu", node="eu-2"}', values: 0x65 }
    promql_expr_test:
      - { expr: *firing, eval_time: 59m, exp_samples: [] }
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - { labels: '{alertname="TomboloZoneMissing", region="us"}', value: 1 }

  - name: the loss of one zone would stop a shard; elsewhere, only one node thinks so
    interval: 1m
    input_series:
      - { series: 'tombolo_placement_problem{code="ZONE_MAJORITY", region="us", node="us-1"}', values: 1x65 }
      - { series: 'tombolo_placement_problem{code="ZONE_MAJORITY", region="eu", node="eu-1"}', values: 1x65 }
      - { series: 'tombolo_placement_problem{code="ZONE_MAJORITY", region="eu", node="eu-2"}', values: 0x65 }
    promql_expr_test:
      - { expr: *firing, eval_time: 59m, exp_samples: [] }
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - { labels: '{alertname="TomboloZoneMajority", region="us"}', value: 1 }

  - name: the nodes of a small zone host 50% more than others; elsewhere, only one node thinks so
    interval: 1m
    input_series:
      - { series: 'tombolo_placement_problem{code="ZONES_UNEQUAL", region="us", node="us-1"}', values: 1x65 }
      - { series: 'tombolo_placement_problem{code="ZONES_UNEQUAL", region="eu", node="eu-1"}', values: 1x65 }
      - { series: 'tombolo_placement_problem{code="ZONES_UNEQUAL", region="eu", node="eu-2"}', values: 0x65 }
    promql_expr_test:
      - { expr: *firing, eval_time: 59m, exp_samples: [] }
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - { labels: '{alertname="TomboloZonesUnequal", region="us"}', value: 1 }

  - name: there are fewer than two shards for each node; elsewhere, only one node thinks so
    interval: 1m
    input_series:
      - { series: 'tombolo_placement_problem{code="FEW_SHARDS", region="us", node="us-1"}', values: 1x65 }
      - { series: 'tombolo_placement_problem{code="FEW_SHARDS", region="eu", node="eu-1"}', values: 1x65 }
      - { series: 'tombolo_placement_problem{code="FEW_SHARDS", region="eu", node="eu-2"}', values: 0x65 }
    promql_expr_test:
      - { expr: *firing, eval_time: 59m, exp_samples: [] }
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - { labels: '{alertname="TomboloFewShards", region="us"}', value: 1 }

  - name: a split makes no progress; elsewhere, only one node thinks so
    interval: 1m
    input_series:
      - { series: 'tombolo_split_idle_seconds{region="us", node="us-1"}', values: 0+60x15 }
      - { series: 'tombolo_split_idle_seconds{region="eu", node="eu-1"}', values: 0+60x15 }
      - { series: 'tombolo_split_idle_seconds{region="eu", node="eu-2"}', values: 5x15 }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="TomboloSplitStalled", region="us"}', value: 1 }
