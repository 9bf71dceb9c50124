# Alerts for a Regent cluster. docs/operations/alerts.md has a runbook for each, under its name.
groups:
  - name: regent
    rules:
      - alert: RegentNodeDown
        expr: up{job="regent"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "node {{ $labels.instance }} does not respond to scrapes"
          runbook: docs/operations/alerts.md#regentnodedown
      - alert: RegentNotReady
        expr: regent_ready == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "node {{ $labels.instance }} does not serve requests"
          runbook: docs/operations/alerts.md#regentnotready
      - alert: RegentNoLeader
        expr: sum(regent_raft_is_leader) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "the cluster has no leader"
          runbook: docs/operations/alerts.md#regentnoleader
      - alert: RegentMemberUnreachable
        expr: regent_member_reachable == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.instance }} cannot reach member {{ $labels.member }}"
          runbook: docs/operations/alerts.md#regentmemberunreachable
      - alert: RegentLeaderChanges
        expr: max(changes(regent_raft_term[15m])) > 5
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the leader changes too often"
          runbook: docs/operations/alerts.md#regentleaderchanges
      - alert: RegentStateDiverged
        expr: regent_alarms{kind=~"digest_split|diverged"} > 0
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "the replicated states of the members differ"
          runbook: docs/operations/alerts.md#regentstatediverged
      - alert: RegentClockSkew
        expr: regent_alarms{kind="clock"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the clock of a node is not synchronised"
          runbook: docs/operations/alerts.md#regentclockskew
      - alert: RegentSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(regent_log_sync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "disk syncs on node {{ $labels.instance }} are slow"
          runbook: docs/operations/alerts.md#regentslowdisk
      - alert: RegentDiskHung
        expr: regent_log_running_sync_seconds > 10
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "the disk of node {{ $labels.instance }} hangs"
          runbook: docs/operations/alerts.md#regentdiskhung
      - alert: RegentTooSlow
        expr: regent_alarms{kind=~"slow_disk|slow_network"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "a disk or the network is too slow for the election timeout"
          runbook: docs/operations/alerts.md#regenttooslow
      - alert: RegentDiskAlmostFull
        expr: regent_disk_free_bytes < 536870912 + 3 * regent_snapshot_bytes
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "node {{ $labels.instance }} is running out of disk space"
          runbook: docs/operations/alerts.md#regentdiskalmostfull
      - alert: RegentLogGrows
        expr: regent_log_entries > 500000
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.instance }} does not compact its log"
          runbook: docs/operations/alerts.md#regentloggrows
      - alert: RegentWritesRefused
        expr: sum by (instance, outcome) (rate(regent_raft_proposals_total{outcome=~"no_leader|no_quorum|busy|unknown|stopped"}[5m])) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "writes through node {{ $labels.instance }} fail with outcome {{ $labels.outcome }}"
          runbook: docs/operations/alerts.md#regentwritesrefused
      - alert: RegentSlowWrites
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(regent_raft_proposal_seconds_bucket[5m]))) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "writes through node {{ $labels.instance }} are slow"
          runbook: docs/operations/alerts.md#regentslowwrites
      - alert: RegentHttpErrors
        expr: sum by (instance) (rate(regent_http_requests_total{status=~"5.."}[5m])) / sum by (instance) (rate(regent_http_requests_total[5m])) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.instance }} returns too many HTTP errors"
          runbook: docs/operations/alerts.md#regenthttperrors
      - alert: RegentAgentsOffline
        expr: max(regent_agents{status="offline"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} agents are offline"
          runbook: docs/operations/alerts.md#regentagentsoffline
      - alert: RegentAgentsUnhealthy
        expr: max(regent_agents_unhealthy) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} agents cannot start sessions"
          runbook: docs/operations/alerts.md#regentagentsunhealthy
      - alert: RegentHomesUnprotected
        expr: max(regent_homes_unprotected) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} homes are not protected by a recent save and an agent"
          runbook: docs/operations/alerts.md#regenthomesunprotected
      - alert: RegentSavesOld
        expr: max(regent_home_save_age_seconds) > 86400
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "an unprotected home has had no usable save for a day"
          runbook: docs/operations/alerts.md#regentsavesold
      - alert: RegentHomeStoreFull
        expr: max(regent_home_stores_full) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} nodes have a full store of homes"
          runbook: docs/operations/alerts.md#regenthomestorefull
      - alert: RegentHomeStoreOffline
        expr: max(regent_home_stores_offline) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} nodes cannot serve their store of homes"
          runbook: docs/operations/alerts.md#regenthomestoreoffline
      - alert: RegentReplacementsPaused
        expr: max(regent_replacements_paused) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "most agents are offline, so no session is replaced automatically"
          runbook: docs/operations/alerts.md#regentreplacementspaused
      - alert: RegentAgentsDisconnected
        expr: increase(regent_agent_connections_drained_total[15m]) > 0
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.instance }} lost its quorum and disconnected its agents"
          runbook: docs/operations/alerts.md#regentagentsdisconnected
      - alert: RegentKeepalivesFail
        expr: increase(regent_keepalive_rounds_failed_total[5m]) > 3
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "lease renewals through node {{ $labels.instance }} fail"
          runbook: docs/operations/alerts.md#regentkeepalivesfail
      - alert: RegentCommandsFail
        expr: max(increase(regent_events_applied_total{kind="command.status",to=~"failed|expired"}[15m])) > 5
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "too many commands fail or expire"
          runbook: docs/operations/alerts.md#regentcommandsfail
      - alert: RegentCommandsPending
        expr: max(regent_commands{status="pending"}) > 100
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} commands are pending"
          runbook: docs/operations/alerts.md#regentcommandspending
      - alert: RegentOpenFiles
        expr: process_open_fds / process_max_fds > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.instance }} is running out of file descriptors"
          runbook: docs/operations/alerts.md#regentopenfiles
      - alert: RegentCertificateExpiring
        expr: regent_certificate_expiry_timestamp_seconds - time() < 14 * 86400 and regent_certificate_expiry_timestamp_seconds > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "the certificate of node {{ $labels.instance }} expires within two weeks"
          runbook: docs/operations/alerts.md#regentcertificateexpiring
      - alert: RegentAuditLogStalls
        expr: regent_audit_log_delay_seconds > 30
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.instance }} cannot write its audit log"
          runbook: docs/operations/alerts.md#regentauditlogstalls
      - alert: RegentAuditLogHasGaps
        expr: increase(regent_audit_log_gaps_total[1h]) > 0 or (regent_audit_log_gaps_total > 0 unless regent_audit_log_gaps_total offset 1h)
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.instance }} has missed events in its audit log"
          runbook: docs/operations/alerts.md#regentauditloghasgaps
      - alert: RegentBackupFails
        expr: increase(regent_backups_total{outcome="failed"}[30m]) > 2
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "scheduled backups of node {{ $labels.instance }} fail"
          runbook: docs/operations/alerts.md#regentbackupfails
      - alert: RegentBackupOld
        expr: time() - regent_backup_last_success_timestamp_seconds > 26 * 3600 and regent_backup_last_success_timestamp_seconds > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the newest backup of node {{ $labels.instance }} is more than a day old"
          runbook: docs/operations/alerts.md#regentbackupold
