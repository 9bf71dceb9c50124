# Alerts for a Regent cluster. docs/reference/alerts.md has a runbook for each, under its name.
groups:
  - name: regent
    rules:
      - alert: RegentProblem
        expr: max by (code) (regent_problems{severity="error"}) > 0
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "the cluster needs an operator: {{ $labels.code }}"
          runbook: docs/reference/alerts.md#regentproblem
      - alert: RegentNodeDown
        expr: up{job="regent"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "node {{ $labels.instance }} does not respond to scrapes"
          runbook: docs/reference/alerts.md#regentnodedown
      - alert: RegentNotReady
        expr: regent_ready == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "node {{ $labels.instance }} does not serve requests"
          runbook: docs/reference/alerts.md#regentnotready
      - alert: RegentNoLeader
        expr: sum(regent_raft_is_leader) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "the cluster has no leader"
          runbook: docs/reference/alerts.md#regentnoleader
      - alert: RegentLeaderChanges
        expr: max(changes(regent_raft_term[15m])) > 5
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the leader changes too often"
          runbook: docs/reference/alerts.md#regentleaderchanges
      - alert: RegentSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(regent_log_sync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "disk syncs on node {{ $labels.instance }} are slow"
          runbook: docs/reference/alerts.md#regentslowdisk
      - alert: RegentLogGrows
        expr: regent_log_entries > 500000
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.instance }} does not compact its log"
          runbook: docs/reference/alerts.md#regentloggrows
      - alert: RegentWritesRefused
        expr: sum by (instance, outcome) (rate(regent_raft_proposals_total{outcome=~"no_leader|no_quorum|busy|unknown|stopped"}[5m])) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "writes through node {{ $labels.instance }} fail with outcome {{ $labels.outcome }}"
          runbook: docs/reference/alerts.md#regentwritesrefused
      - alert: RegentSlowWrites
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(regent_raft_proposal_seconds_bucket[5m]))) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "writes through node {{ $labels.instance }} are slow"
          runbook: docs/reference/alerts.md#regentslowwrites
      - alert: RegentHttpErrors
        expr: sum by (instance) (rate(regent_http_requests_total{status=~"5.."}[5m])) / sum by (instance) (rate(regent_http_requests_total[5m])) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.instance }} returns too many HTTP errors"
          runbook: docs/reference/alerts.md#regenthttperrors
      - alert: RegentAgentsDisconnected
        expr: increase(regent_agent_connections_drained_total[15m]) > 0
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.instance }} lost its quorum and disconnected its agents"
          runbook: docs/reference/alerts.md#regentagentsdisconnected
      - alert: RegentKeepalivesFail
        expr: increase(regent_keepalive_rounds_failed_total[5m]) > 3
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "lease renewals through node {{ $labels.instance }} fail"
          runbook: docs/reference/alerts.md#regentkeepalivesfail
      - alert: RegentCommandsFail
        expr: max(increase(regent_events_applied_total{kind="command.status",to=~"failed|expired"}[15m])) > 5
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "too many commands fail or expire"
          runbook: docs/reference/alerts.md#regentcommandsfail
      - alert: RegentCommandsPending
        expr: max(regent_commands{status="pending"}) > 100
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} commands are pending"
          runbook: docs/reference/alerts.md#regentcommandspending
      - alert: RegentCommandsWaiting
        expr: max(regent_problems{code="commands_waiting"}) > 0
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "the commands of {{ $value }} agents have waited for three minutes"
          runbook: docs/reference/alerts.md#regentcommandswaiting
      - alert: RegentAuditLogHasGaps
        expr: increase(regent_audit_log_gaps_total[1h]) > 0 or (regent_audit_log_gaps_total > 0 unless regent_audit_log_gaps_total offset 1h)
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.instance }} has missed events in its audit log"
          runbook: docs/reference/alerts.md#regentauditloghasgaps
