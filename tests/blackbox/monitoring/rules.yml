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
              runbook: docs/reference/alerts.md#regentnodedown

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
              runbook: docs/reference/alerts.md#regentnotready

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
              runbook: docs/reference/alerts.md#regentnoleader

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
              runbook: docs/reference/alerts.md#regentleaderchanges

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
              runbook: docs/reference/alerts.md#regentslowdisk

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
              runbook: docs/reference/alerts.md#regentloggrows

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
              runbook: docs/reference/alerts.md#regentwritesrefused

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
              runbook: docs/reference/alerts.md#regentslowwrites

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
              runbook: docs/reference/alerts.md#regenthttperrors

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
              runbook: docs/reference/alerts.md#regentagentsdisconnected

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
              runbook: docs/reference/alerts.md#regentkeepalivesfail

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
              runbook: docs/reference/alerts.md#regentcommandsfail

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
              runbook: docs/reference/alerts.md#regentcommandspending

  - interval: 1m
    input_series:
      - series: 'regent_problems{instance="a:8000",code="commands_waiting",severity="warning"}'
        values: '0+0x5 2+0x5'
    alert_rule_test:
      - eval_time: 5m
        alertname: RegentCommandsWaiting
        exp_alerts: []
      - eval_time: 7m
        alertname: RegentCommandsWaiting
        exp_alerts:
          - exp_labels:
              severity: warning
            exp_annotations:
              summary: "the commands of 2 agents have waited for three minutes"
              runbook: docs/reference/alerts.md#regentcommandswaiting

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
              runbook: docs/reference/alerts.md#regentauditloghasgaps

  - interval: 1m
    input_series:
      - series: 'regent_problems{instance="a:8000",code="node_unreachable",severity="info"}'
        values: '1 1 1 0 0 0'
      - series: 'regent_problems{instance="a:8000",code="node_unreachable",severity="error"}'
        values: '0 0 0 1 1 1'
    alert_rule_test:
      - eval_time: 2m
        alertname: RegentProblem
        exp_alerts: []
      - eval_time: 4m
        alertname: RegentProblem
        exp_alerts:
          - exp_labels:
              severity: critical
              code: node_unreachable
            exp_annotations:
              summary: "the cluster needs an operator: node_unreachable"
              runbook: docs/reference/alerts.md#regentproblem
