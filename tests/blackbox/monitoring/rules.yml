# Tests of the alert rules for `promtool test rules`. tests/blackbox/monitoring.rs checks that every alert has one case in which
# it fires and one in which it does not.
rule_files:
  - ../../../deploy/prometheus/regent-rules.yml

evaluation_interval: 30s

tests:
  - interval: 1m
    input_series:
      - series: 'up{job="regent",instance="a:8000"}'
        values: '1 1 0 0 0 0'
    alert_rule_test:
      - eval_time: 2m
        alertname: RegentNodeDown
        exp_alerts: []
      - eval_time: 4m
        alertname: RegentNodeDown
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: "a:8000"
              job: "regent"
            exp_annotations:
              summary: "node a:8000 does not respond to scrapes"
              runbook: docs/operations/alerts.md#regentnodedown

  - interval: 1m
    input_series:
      - series: 'regent_ready{instance="a:8000"}'
        values: '1 1 0 0 0 0'
    alert_rule_test:
      - eval_time: 2m
        alertname: RegentNotReady
        exp_alerts: []
      - eval_time: 4m
        alertname: RegentNotReady
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: "a:8000"
            exp_annotations:
              summary: "node a:8000 does not serve requests"
              runbook: docs/operations/alerts.md#regentnotready

  - interval: 1m
    input_series:
      - series: 'regent_raft_is_leader{instance="a:8000"}'
        values: '1 0 0 0 0 0'
      - series: 'regent_raft_is_leader{instance="b:8000"}'
        values: '0 1 0 0 0 0'
    alert_rule_test:
      - eval_time: 1m
        alertname: RegentNoLeader
        exp_alerts: []
      - eval_time: 3m
        alertname: RegentNoLeader
        exp_alerts:
          - exp_labels:
              severity: critical
            exp_annotations:
              summary: "the cluster has no leader"
              runbook: docs/operations/alerts.md#regentnoleader

  - interval: 1m
    input_series:
      - series: 'regent_member_reachable{instance="a:8000",member="2"}'
        values: '1 1 0 0 0 0'
      - series: 'regent_member_reachable{instance="a:8000",member="4"}'
        values: '0 NaN NaN NaN NaN NaN'
    alert_rule_test:
      - eval_time: 2m
        alertname: RegentMemberUnreachable
        exp_alerts: []
      - eval_time: 4m
        alertname: RegentMemberUnreachable
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
              member: "2"
            exp_annotations:
              summary: "node a:8000 cannot reach member 2"
              runbook: docs/operations/alerts.md#regentmemberunreachable

  - interval: 1m
    input_series:
      - series: 'regent_raft_term{instance="a:8000"}'
        values: '1+0x15 2+1x10'
    alert_rule_test:
      - eval_time: 15m
        alertname: RegentLeaderChanges
        exp_alerts: []
      - eval_time: 24m
        alertname: RegentLeaderChanges
        exp_alerts:
          - exp_labels:
              severity: warning
            exp_annotations:
              summary: "the leader changes too often"
              runbook: docs/operations/alerts.md#regentleaderchanges

  - interval: 1m
    input_series:
      - series: 'regent_alarms{instance="a:8000",kind="diverged"}'
        values: '0 0 1 1'
      - series: 'regent_alarms{instance="a:8000",kind="clock"}'
        values: '1 1 1 1'
    alert_rule_test:
      - eval_time: 1m
        alertname: RegentStateDiverged
        exp_alerts: []
      - eval_time: 3m
        alertname: RegentStateDiverged
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: "a:8000"
              kind: "diverged"
            exp_annotations:
              summary: "the replicated states of the members differ"
              runbook: docs/operations/alerts.md#regentstatediverged

  - interval: 1m
    input_series:
      - series: 'regent_alarms{instance="a:8000",kind="clock"}'
        values: '0 1+0x10'
      - series: 'regent_alarms{instance="a:8000",kind="diverged"}'
        values: '1+0x10'
    alert_rule_test:
      - eval_time: 5m
        alertname: RegentClockSkew
        exp_alerts: []
      - eval_time: 8m
        alertname: RegentClockSkew
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
              kind: "clock"
            exp_annotations:
              summary: "the clock of a node is not synchronised"
              runbook: docs/operations/alerts.md#regentclockskew

  - interval: 1m
    input_series:
      - series: 'regent_log_sync_seconds_bucket{instance="a:8000",le="0.05"}'
        values: '0+60x30 1800+0x30'
      - series: 'regent_log_sync_seconds_bucket{instance="a:8000",le="0.25"}'
        values: '0+60x60'
      - series: 'regent_log_sync_seconds_bucket{instance="a:8000",le="+Inf"}'
        values: '0+60x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: RegentSlowDisk
        exp_alerts: []
      - eval_time: 50m
        alertname: RegentSlowDisk
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
            exp_annotations:
              summary: "disk syncs on node a:8000 are slow"
              runbook: docs/operations/alerts.md#regentslowdisk

  - interval: 1m
    input_series:
      - series: 'regent_log_running_sync_seconds{instance="a:8000"}'
        values: '0 2 62'
    alert_rule_test:
      - eval_time: 1m
        alertname: RegentDiskHung
        exp_alerts: []
      - eval_time: 2m
        alertname: RegentDiskHung
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: "a:8000"
            exp_annotations:
              summary: "the disk of node a:8000 hangs"
              runbook: docs/operations/alerts.md#regentdiskhung

  - interval: 1m
    input_series:
      - series: 'regent_alarms{instance="a:8000",kind="slow_network"}'
        values: '0 1+0x10'
      - series: 'regent_alarms{instance="a:8000",kind="clock"}'
        values: '1+0x10'
    alert_rule_test:
      - eval_time: 5m
        alertname: RegentTooSlow
        exp_alerts: []
      - eval_time: 8m
        alertname: RegentTooSlow
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
              kind: "slow_network"
            exp_annotations:
              summary: "a disk or the network is too slow for the election timeout"
              runbook: docs/operations/alerts.md#regenttooslow

  - interval: 1m
    input_series:
      - series: 'regent_disk_free_bytes{instance="a:8000"}'
        values: '1e9 1e9 6e8 6e8 6e8 6e8'
      - series: 'regent_snapshot_bytes{instance="a:8000"}'
        values: '3e7+0x6'
    alert_rule_test:
      - eval_time: 1m
        alertname: RegentDiskAlmostFull
        exp_alerts: []
      - eval_time: 5m
        alertname: RegentDiskAlmostFull
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: "a:8000"
            exp_annotations:
              summary: "node a:8000 is running out of disk space"
              runbook: docs/operations/alerts.md#regentdiskalmostfull

  - interval: 1m
    input_series:
      - series: 'regent_log_entries{instance="a:8000"}'
        values: '60000 500001+0x20'
    alert_rule_test:
      - eval_time: 10m
        alertname: RegentLogGrows
        exp_alerts: []
      - eval_time: 13m
        alertname: RegentLogGrows
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
            exp_annotations:
              summary: "node a:8000 does not compact its log"
              runbook: docs/operations/alerts.md#regentloggrows

  - interval: 1m
    input_series:
      - series: 'regent_raft_proposals_total{instance="a:8000",outcome="busy"}'
        values: '0+0x10 0+60x20'
      - series: 'regent_raft_proposals_total{instance="a:8000",outcome="done"}'
        values: '0+600x30'
    alert_rule_test:
      - eval_time: 10m
        alertname: RegentWritesRefused
        exp_alerts: []
      - eval_time: 22m
        alertname: RegentWritesRefused
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
              outcome: "busy"
            exp_annotations:
              summary: "writes through node a:8000 fail with outcome busy"
              runbook: docs/operations/alerts.md#regentwritesrefused

  - interval: 1m
    input_series:
      - series: 'regent_raft_proposal_seconds_bucket{instance="a:8000",le="0.5"}'
        values: '0+60x30 1800+0x30'
      - series: 'regent_raft_proposal_seconds_bucket{instance="a:8000",le="2.5"}'
        values: '0+60x60'
      - series: 'regent_raft_proposal_seconds_bucket{instance="a:8000",le="+Inf"}'
        values: '0+60x60'
    alert_rule_test:
      - eval_time: 30m
        alertname: RegentSlowWrites
        exp_alerts: []
      - eval_time: 50m
        alertname: RegentSlowWrites
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
            exp_annotations:
              summary: "writes through node a:8000 are slow"
              runbook: docs/operations/alerts.md#regentslowwrites

  - interval: 1m
    input_series:
      - series: 'regent_http_requests_total{instance="a:8000",status="200",route="/readyz"}'
        values: '0+60x30'
      - series: 'regent_http_requests_total{instance="a:8000",status="503",route="/api/v1/sessions"}'
        values: '0+0x10 0+60x20'
    alert_rule_test:
      - eval_time: 10m
        alertname: RegentHttpErrors
        exp_alerts: []
      - eval_time: 22m
        alertname: RegentHttpErrors
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
            exp_annotations:
              summary: "node a:8000 returns too many HTTP errors"
              runbook: docs/operations/alerts.md#regenthttperrors

  - interval: 1m
    input_series:
      - series: 'regent_agents{instance="a:8000",status="offline"}'
        values: '0 2+0x10'
      - series: 'regent_agents{instance="b:8000",status="offline"}'
        values: '0 2+0x10'
    alert_rule_test:
      - eval_time: 5m
        alertname: RegentAgentsOffline
        exp_alerts: []
      - eval_time: 7m
        alertname: RegentAgentsOffline
        exp_alerts:
          - exp_labels:
              severity: warning
            exp_annotations:
              summary: "2 agents are offline"
              runbook: docs/operations/alerts.md#regentagentsoffline

  - interval: 1m
    input_series:
      - series: 'regent_replacements_paused{instance="a:8000"}'
        values: '0+0x6 1 0 1+0x2'
    alert_rule_test:
      - eval_time: 3m
        alertname: RegentReplacementsPaused
        exp_alerts: []
      - eval_time: 7m
        alertname: RegentReplacementsPaused
        exp_alerts: []
      - eval_time: 11m
        alertname: RegentReplacementsPaused
        exp_alerts:
          - exp_labels:
              severity: critical
            exp_annotations:
              summary: "most agents are offline, so no session is replaced automatically"
              runbook: docs/operations/alerts.md#regentreplacementspaused

  - interval: 1m
    input_series:
      - series: 'regent_agents_unhealthy{instance="a:8000"}'
        values: '0 1 0 1+0x3'
    alert_rule_test:
      - eval_time: 4m
        alertname: RegentAgentsUnhealthy
        exp_alerts: []
      - eval_time: 6m
        alertname: RegentAgentsUnhealthy
        exp_alerts:
          - exp_labels:
              severity: warning
            exp_annotations:
              summary: "1 agents cannot start sessions"
              runbook: docs/operations/alerts.md#regentagentsunhealthy

  - interval: 1m
    input_series:
      - series: 'regent_agent_connections_drained_total{instance="a:8000"}'
        values: '0 0 0 1 1'
    alert_rule_test:
      - eval_time: 2m
        alertname: RegentAgentsDisconnected
        exp_alerts: []
      - eval_time: 4m
        alertname: RegentAgentsDisconnected
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
            exp_annotations:
              summary: "node a:8000 lost its quorum and disconnected its agents"
              runbook: docs/operations/alerts.md#regentagentsdisconnected

  - interval: 1m
    input_series:
      - series: 'regent_keepalive_rounds_failed_total{instance="a:8000"}'
        values: '0+0x5 1+2x10'
    alert_rule_test:
      - eval_time: 5m
        alertname: RegentKeepalivesFail
        exp_alerts: []
      - eval_time: 12m
        alertname: RegentKeepalivesFail
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
            exp_annotations:
              summary: "lease renewals through node a:8000 fail"
              runbook: docs/operations/alerts.md#regentkeepalivesfail

  - interval: 1m
    input_series:
      - series: 'regent_events_applied_total{instance="a:8000",kind="command.status",to="failed"}'
        values: '1+0x10 2+1x10'
    alert_rule_test:
      - eval_time: 10m
        alertname: RegentCommandsFail
        exp_alerts: []
      - eval_time: 20m
        alertname: RegentCommandsFail
        exp_alerts:
          - exp_labels:
              severity: warning
            exp_annotations:
              summary: "too many commands fail or expire"
              runbook: docs/operations/alerts.md#regentcommandsfail

  - interval: 1m
    input_series:
      - series: 'regent_commands{instance="a:8000",status="pending"}'
        values: '100+0x5 250+0x20'
    alert_rule_test:
      - eval_time: 15m
        alertname: RegentCommandsPending
        exp_alerts: []
      - eval_time: 17m
        alertname: RegentCommandsPending
        exp_alerts:
          - exp_labels:
              severity: warning
            exp_annotations:
              summary: "250 commands are pending"
              runbook: docs/operations/alerts.md#regentcommandspending

  - interval: 1m
    input_series:
      - series: 'process_open_fds{instance="a:8000"}'
        values: '800 900+0x10'
      - series: 'process_max_fds{instance="a:8000"}'
        values: '1000+0x11'
    alert_rule_test:
      - eval_time: 5m
        alertname: RegentOpenFiles
        exp_alerts: []
      - eval_time: 7m
        alertname: RegentOpenFiles
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
            exp_annotations:
              summary: "node a:8000 is running out of file descriptors"
              runbook: docs/operations/alerts.md#regentopenfiles

  - interval: 1m
    input_series:
      - series: 'regent_backups_total{instance="a:8000",outcome="failed"}'
        values: '_x5 1+1x30'
      - series: 'regent_backups_total{instance="a:8000",outcome="done"}'
        values: '0+9x36'
    alert_rule_test:
      - eval_time: 6m
        alertname: RegentBackupFails
        exp_alerts: []
      - eval_time: 15m
        alertname: RegentBackupFails
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
              outcome: failed
            exp_annotations:
              summary: "scheduled backups of node a:8000 fail"
              runbook: docs/operations/alerts.md#regentbackupfails

  - interval: 1m
    input_series:
      - series: 'regent_homes_unprotected{instance="a:8000"}'
        values: '0 1+0x20'
    alert_rule_test:
      - eval_time: 15m
        alertname: RegentHomesUnprotected
        exp_alerts: []
      - eval_time: 17m
        alertname: RegentHomesUnprotected
        exp_alerts:
          - exp_labels:
              severity: warning
            exp_annotations:
              summary: "1 homes are not protected by a recent save and an agent"
              runbook: docs/operations/alerts.md#regenthomesunprotected

  - interval: 1m
    input_series:
      - series: 'regent_home_save_age_seconds{instance="a:8000"}'
        values: '86400 86401+0x20'
    alert_rule_test:
      - eval_time: 15m
        alertname: RegentSavesOld
        exp_alerts: []
      - eval_time: 17m
        alertname: RegentSavesOld
        exp_alerts:
          - exp_labels:
              severity: critical
            exp_annotations:
              summary: "an unprotected home has had no usable save for a day"
              runbook: docs/operations/alerts.md#regentsavesold

  - interval: 1m
    input_series:
      - series: 'regent_home_stores_full{instance="a:8000"}'
        values: '0 1+0x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: RegentHomeStoreFull
        exp_alerts: []
      - eval_time: 4m
        alertname: RegentHomeStoreFull
        exp_alerts:
          - exp_labels:
              severity: warning
            exp_annotations:
              summary: "1 nodes have a full store of homes"
              runbook: docs/operations/alerts.md#regenthomestorefull

  - interval: 1m
    input_series:
      - series: 'regent_home_stores_offline{instance="a:8000"}'
        values: '0 1+0x20'
    alert_rule_test:
      - eval_time: 5m
        alertname: RegentHomeStoreOffline
        exp_alerts: []
      - eval_time: 7m
        alertname: RegentHomeStoreOffline
        exp_alerts:
          - exp_labels:
              severity: warning
            exp_annotations:
              summary: "1 nodes cannot serve their store of homes"
              runbook: docs/operations/alerts.md#regenthomestoreoffline

  - interval: 1m
    input_series:
      - series: 'regent_audit_log_delay_seconds{instance="a:8000"}'
        values: '0x9 60+60x10'
    alert_rule_test:
      - eval_time: 6m
        alertname: RegentAuditLogStalls
        exp_alerts: []
      - eval_time: 15m
        alertname: RegentAuditLogStalls
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
            exp_annotations:
              summary: "node a:8000 cannot write its audit log"
              runbook: docs/operations/alerts.md#regentauditlogstalls

  - interval: 1m
    input_series:
      - series: 'regent_audit_log_gaps_total{instance="a:8000"}'
        values: '0x9 1x10'
    alert_rule_test:
      - eval_time: 6m
        alertname: RegentAuditLogHasGaps
        exp_alerts: []
      - eval_time: 15m
        alertname: RegentAuditLogHasGaps
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
            exp_annotations:
              summary: "node a:8000 has missed events in its audit log"
              runbook: docs/operations/alerts.md#regentauditloghasgaps
