# The cases that last more than a day. promtool evaluates all rules at each step, so the steps are longer than in rules.yml.
rule_files:
  - ../../../deploy/prometheus/regent-rules.yml

evaluation_interval: 10m

tests:
  - interval: 1m
    input_series:
      - series: 'regent_certificate_expiry_timestamp_seconds{instance="a:8000"}'
        values: '1296000+0x1700'
      - series: 'regent_certificate_expiry_timestamp_seconds{instance="plain:8000"}'
        values: '0+0x1700'
    alert_rule_test:
      - eval_time: 20h
        alertname: RegentCertificateExpiring
        exp_alerts: []
      - eval_time: 26h
        alertname: RegentCertificateExpiring
        exp_alerts:
          - exp_labels:
              severity: critical
              instance: "a:8000"
            exp_annotations:
              summary: "the certificate of node a:8000 expires within two weeks"
              runbook: docs/operations/alerts.md#regentcertificateexpiring

  - interval: 1m
    input_series:
      - series: 'regent_backup_last_success_timestamp_seconds{instance="a:8000"}'
        values: '3600+0x1700'
      - series: 'regent_backup_last_success_timestamp_seconds{instance="none:8000"}'
        values: '0+0x1700'
    alert_rule_test:
      - eval_time: 26h
        alertname: RegentBackupOld
        exp_alerts: []
      - eval_time: 28h
        alertname: RegentBackupOld
        exp_alerts:
          - exp_labels:
              severity: warning
              instance: "a:8000"
            exp_annotations:
              summary: "the newest backup of node a:8000 is more than a day old"
              runbook: docs/operations/alerts.md#regentbackupold
