# Test for promtool: the alerts of a release see only its nodes, in a Prometheus that also scrapes other programs.
rule_files: [rules.json]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{namespace="regent", job="demo-regent", instance="a"}', values: 0x30}
      - {series: 'regent_raft_is_leader{namespace="regent", job="demo-regent"}', values: 0x30}
      - {series: 'regent_raft_is_leader{namespace="other", job="demo-regent"}', values: 1x30}
      - {series: 'regent_problems{namespace="regent", job="other-regent", code="disk_hung", severity="error"}', values: 1x30}
      - {series: 'up{namespace="regent", job="database"}', values: 0x30}
      - {series: 'process_open_fds{namespace="regent", job="database"}', values: 9x30}
      - {series: 'process_max_fds{namespace="regent", job="database"}', values: 9x30}
    promql_expr_test:
      - expr: count by (alertname, namespace, job) (ALERTS)
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="RegentNodeDown", namespace="regent", job="demo-regent"}', value: 1}
          - {labels: '{alertname="RegentNoLeader", namespace="regent", job="demo-regent"}', value: 1}
